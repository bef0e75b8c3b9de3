//! Relays the frames of an HTTP/2 connection through its [`Session`].

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

use super::fields::Fields;
use super::forwarder::{Forwarder, Rejection};
use super::frame::{self, BAD_FRAME, Frame, MAX_PAYLOAD_BYTES, PREFACE, code, flag, kind};
use super::pipe::{DRAIN_TIMEOUT, Peer, PipeError, Reader, Writer, run_both};
use super::session::{Gate, Output, Session};
use crate::log::Stopped;

#[derive(Clone, Copy)]
struct Rules<'a> {
    forwarder: &'a Forwarder,
    /// Why there is no server.
    stopped: Option<&'a Stopped>,
}

impl Gate for Rules<'_> {
    fn admit(&self, fields: &mut Fields) -> Result<(), Rejection> {
        let method = fields.get(":method").unwrap_or_default();
        let name = self.forwarder.check(method, fields.get(":authority"), fields)?;
        match self.stopped {
            Some(stopped) => Err(self.forwarder.stopped(name.as_ref(), stopped)),
            None => self.forwarder.admit(name.as_ref(), fields),
        }
    }

    fn restrict_trailers(&self, trailers: &mut Fields) {
        self.forwarder.restrict_trailers(trailers);
    }

    fn malformed(&self, reason: &str) -> Rejection {
        self.forwarder.malformed(reason)
    }

    fn fail(&self, reason: &str) {
        self.forwarder.fail(self.forwarder.tls_name.as_ref(), reason);
    }
}

struct Relay<'a> {
    rules: Rules<'a>,
    session: parking_lot::Mutex<Session<Rules<'a>>>,
    /// The server's direction keeps it locked wherever the proxy may not insert a frame.
    to_sandbox: Mutex<Writer>,
}

pub(super) async fn serve(forwarder: &Forwarder, client: Peer, server: Result<Peer, Stopped>) {
    let (mut server, stopped) = match server {
        Ok(server) => (server, None),
        Err(stopped) => (stand_in(forwarder), Some(stopped)),
    };
    let rules = Rules { forwarder, stopped: stopped.as_ref() };
    let Peer { mut reader, writer } = client;
    let relay = Relay { rules, session: Session::new(rules).into(), to_sandbox: Mutex::new(writer) };
    // The server's settings must be the first frame.
    let download = relay.download(&mut server.reader, relay.to_sandbox.lock().await);
    if run_both(relay.upload(&mut reader, &mut server.writer), download).await.is_err() {
        forwarder.connection.abort();
    }
}

/// A server that only completes the handshake, so that the first request can be rejected with a reason.
fn stand_in(forwarder: &Forwarder) -> Peer {
    let (near, mut far) = tokio::io::duplex(MAX_PAYLOAD_BYTES);
    forwarder.connection.spawn(async move {
        far.read_exact(&mut [0; PREFACE.len() + 1]).await?;
        for flags in [0, flag::ACK] {
            far.write_all(&Frame { kind: kind::SETTINGS, flags, stream: 0, payload: Vec::new() }.encode())
                .await?;
        }
        timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut far, &mut tokio::io::sink())).await?
    });
    Peer::new(Box::new(near))
}

impl Relay<'_> {
    async fn upload(&self, from: &mut Reader, to: &mut Writer) -> Result<(), PipeError> {
        match self.copy_requests(from, to).await {
            Err(PipeError::Closed) => {
                self.session.lock().abandon();
                to.shutdown().await.map_err(PipeError::Write)
            }
            Err(PipeError::Invalid(reason)) => {
                let last = self.session.lock().last_stream;
                let mut goaway = Frame::from_words(kind::GOAWAY, 0, &[last, code::PROTOCOL_ERROR]);
                goaway.payload.extend(self.rules.malformed(reason).text.bytes());
                let _ = timeout(DRAIN_TIMEOUT, async { tokio::join!(to.flush(), self.insert(vec![goaway])) })
                    .await;
                Err(PipeError::Invalid(reason))
            }
            other => other,
        }
    }

    async fn copy_requests(&self, from: &mut Reader, to: &mut Writer) -> Result<(), PipeError> {
        let mut preface = [0; PREFACE.len()];
        frame::read_exact(from, &mut preface).await?;
        to.write_all(PREFACE).await.map_err(PipeError::Write)?;
        if preface != PREFACE {
            return Err(PipeError::Invalid(BAD_FRAME));
        }
        let mut must_reconnect = self.rules.stopped.is_some();
        loop {
            let frame = Frame::read(from).await?;
            let Output { to_server, mut to_sandbox } =
                self.session.lock().on_sandbox_frame(frame).map_err(PipeError::Invalid)?;
            frame::write(to, &to_server, !to_sandbox.is_empty() || !Frame::is_buffered(from)).await?;
            if !to_sandbox.is_empty() {
                // Without a server, this connection can serve no later request either.
                if must_reconnect {
                    must_reconnect = false;
                    to_sandbox.push(Frame::from_words(
                        kind::GOAWAY,
                        0,
                        &[frame::LOW_31_BITS, code::NO_ERROR],
                    ));
                }
                self.insert(to_sandbox).await;
            }
        }
    }

    /// Sends frames of the proxy's own to the sandbox. That fails harmlessly once the server has closed.
    async fn insert(&self, frames: Vec<Frame>) {
        let _ = frame::write(&mut *self.to_sandbox.lock().await, &frames, true).await;
    }

    async fn download(&self, from: &mut Reader, locked: MutexGuard<'_, Writer>) -> Result<(), PipeError> {
        let copied = self.copy_responses(from, locked).await;
        let forwarder = self.rules.forwarder;
        if let Err(error) = &copied {
            let owed_response = self.session.lock().abandon();
            if owed_response {
                forwarder.fail_response(forwarder.tls_name.as_ref(), error);
            }
        }
        match copied {
            Err(PipeError::Closed) => self.to_sandbox.lock().await.shutdown().await.map_err(PipeError::Write),
            other => other,
        }
    }

    async fn copy_responses(
        &self,
        from: &mut Reader,
        locked: MutexGuard<'_, Writer>,
    ) -> Result<(), PipeError> {
        let mut locked = Some(locked);
        loop {
            let mut frame = Frame::read(from).await?;
            self.session.lock().on_server_frame(&mut frame).map_err(PipeError::Invalid)?;
            let mut to = match locked {
                Some(to) => to,
                None => self.to_sandbox.lock().await,
            };
            let is_continued = frame.is_continued();
            frame::write(&mut to, &[frame], !Frame::is_buffered(from)).await?;
            locked = is_continued.then_some(to);
        }
    }
}
