//! Relays HTTP/1, one exchange at a time. A request and its response flow at once, since a server may respond early.

use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::body;
use super::fields::{MAX_HEAD_BYTES, TOO_LARGE};
use super::forwarder::{Forwarder, HTTP1, Rejection, Server};
use super::head::{Framing, Request, response_framing, status};
use super::pipe::{DRAIN_TIMEOUT, Peer, Pipe, PipeError, Pipes, Reader, tunnel};
use crate::log::Stopped;
use sandkeeper_egress_rules::Name;

/// How long a connection without a server may wait for a request. Otherwise the server decides.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection's next step after a request and its response.
enum Next {
    Request,
    Tunnel,
    Close,
    /// Closes the connection, and discards what the sandbox may still be sending.
    Drain,
    /// The proxy's own response, and then `Drain`.
    Reject(Rejection),
}

/// `server` is the connection for the first request, if there is one already.
pub(super) async fn serve(forwarder: &Forwarder, mut client: Peer, server: Option<Server>) {
    if serve_requests(forwarder, &mut client, server).await.is_err() {
        forwarder.connection.abort();
    }
}

async fn serve_requests(
    forwarder: &Forwarder,
    client: &mut Peer,
    mut server: Option<Server>,
) -> Result<(), PipeError> {
    loop {
        match (serve_request(forwarder, client, &mut server).await?, &mut server) {
            (Next::Request, _) => continue,
            (Next::Tunnel, Some(server)) => return tunnel(client, &mut server.peer).await,
            (Next::Tunnel | Next::Close, _) => {
                close(server).await;
                // This may repeat a shutdown, which fails if the sandbox has closed too.
                let _ = client.writer.shutdown().await;
                return Ok(());
            }
            (Next::Reject(rejection), _) => reject(client, &rejection, None).await?,
            (Next::Drain, _) => {}
        }
        drop(server);
        // Many programs read only after they have sent everything, and a reset would hide the response from them.
        let mut sink = tokio::io::sink();
        let drain = async {
            tokio::join!(client.writer.shutdown(), tokio::io::copy_buf(&mut client.reader, &mut sink))
        };
        let _ = timeout(DRAIN_TIMEOUT, drain).await;
        return Ok(());
    }
}

async fn serve_request(
    forwarder: &Forwarder,
    client: &mut Peer,
    slot: &mut Option<Server>,
) -> Result<Next, PipeError> {
    let mut request = match next_request(client, slot).await {
        Ok(request) => request,
        Err(PipeError::Closed) => return Ok(Next::Close),
        Err(PipeError::Invalid(reason)) => return Ok(Next::Reject(forwarder.malformed(reason))),
        Err(error) => return Err(error),
    };
    match prepare(forwarder, &mut request, slot).await {
        Ok(Server { name, peer, proxy, .. }) => {
            let origin = proxy.as_ref().map(|_| format!("http://{}", forwarder.authority(name.as_ref())));
            let head = request.encode(&origin.unwrap_or_default());
            let Pipes { up, down } = client.pipes(peer);
            let has_login = proxy.as_ref().is_some_and(|proxy| proxy.authorization.is_some());
            Exchange::new(forwarder, name.as_ref(), request, has_login).run(head, up, down).await
        }
        Err(rejection) => {
            reject(client, &rejection, Some(&request)).await?;
            Ok(if request.precedes_another() { Next::Request } else { Next::Drain })
        }
    }
}

/// Waits for the head of a request. `Closed` also stands for an idle server that has closed.
async fn next_request(client: &mut Peer, slot: &mut Option<Server>) -> Result<Request, PipeError> {
    let mut reading = pin!(async {
        let mut head = Vec::new();
        read_head(&mut client.reader, &mut head).await?;
        Request::parse(&head).map_err(PipeError::Invalid)
    });
    if let Some(server) = slot {
        let mut down = Pipe { from: &mut server.peer.reader, to: &mut client.writer };
        tokio::select! {
            biased;
            // A reset would discard what the sandbox has not yet received of the last response.
            filled = down.fill() => filled.map_err(|_| PipeError::Closed)?,
            request = &mut reading => return request,
        }
        if status(down.from.buffer()) == Some(408) {
            let _ = timeout(DRAIN_TIMEOUT, down.copy_rest()).await;
            return Err(PipeError::Closed);
        }
        // These bytes respond to no request that was checked. The next request gets another connection.
        *slot = None;
    }
    timeout(IDLE_TIMEOUT, reading).await.unwrap_or(Err(PipeError::Closed))
}

/// Reads up to the empty line, or only the first line if that is not HTTP. After an error, `head` has what arrived.
async fn read_head(reader: &mut Reader, head: &mut Vec<u8>) -> Result<(), PipeError> {
    let mut reader = reader.take(MAX_HEAD_BYTES as u64);
    let mut has_begun = false;
    loop {
        let start = head.len();
        reader.read_until(b'\n', head).await.map_err(PipeError::Read)?;
        match &head[start..] {
            b"\r\n" | b"\n" if has_begun => return Ok(()),
            b"\r\n" | b"\n" => {}
            line @ [.., b'\n'] if has_begun || line.windows(5).any(|word| word == b"HTTP/") => {
                has_begun = true
            }
            [.., b'\n'] => return Ok(()),
            _ => {
                return Err(if reader.limit() == 0 {
                    PipeError::Invalid(TOO_LARGE)
                } else {
                    PipeError::Closed
                });
            }
        }
    }
}

/// Checks and completes a request, and returns the connection to its server.
async fn prepare<'a>(
    forwarder: &Forwarder,
    request: &mut Request,
    slot: &'a mut Option<Server>,
) -> Result<&'a mut Server, Rejection> {
    // Without a host, the server would choose its default site, which may have another name.
    let implied = || forwarder.implied_name().map(|name| forwarder.authority(Some(&name)).into_bytes());
    if request.fields.get("host").is_none()
        && let Some(host) = request.authority.clone().or_else(implied)
    {
        request.fields.set("Host", &host);
    }
    let name = forwarder.check(&request.method, request.authority.as_deref(), &request.fields)?;
    let server = match slot.take() {
        Some(server) if server.name == name => server,
        other => {
            close(other).await;
            let connected = forwarder.connect(name.as_ref(), vec![HTTP1.to_vec()]).await;
            connected.map_err(|stopped| forwarder.stopped(name.as_ref(), &stopped))?
        }
    };
    let server = slot.insert(server);
    forwarder.admit(name.as_ref(), &mut request.fields)?;
    if let Some(authorization) = server.proxy.as_ref().and_then(|proxy| proxy.authorization.as_ref()) {
        request.fields.set("Proxy-Authorization", authorization.as_bytes());
    }
    Ok(server)
}

/// Waits for the server to close too, since the sandbox must see whether it sends a `close_notify`.
async fn close(server: Option<Server>) {
    if let Some(mut server) = server {
        let Peer { reader, writer } = &mut server.peer;
        let _ = timeout(CLOSE_TIMEOUT, async { tokio::join!(writer.shutdown(), reader.fill_buf()).0 }).await;
    }
}

async fn reject(
    client: &mut Peer,
    rejection: &Rejection,
    request: Option<&Request>,
) -> Result<(), PipeError> {
    let Rejection { status, text } = rejection;
    let length = rejection.text.len();
    let close = if request.is_some_and(Request::precedes_another) { "" } else { "Connection: close\r\n" };
    let body = if request.is_some_and(|request| request.method == b"HEAD") { "" } else { text };
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n{close}\r\n{body}"
    );
    client.writer.write_all(response.as_bytes()).await.map_err(PipeError::Write)?;
    client.writer.flush().await.map_err(PipeError::Write)
}

/// A proxy's error page may quote the request with its password, as Squid's do (CVE-2025-62168).
fn is_proxy_error(head: &[u8]) -> bool {
    const FIELD: &[u8] = b"\nX-Squid-Error:";
    status(head) == Some(407) || head.windows(FIELD.len()).any(|text| text.eq_ignore_ascii_case(FIELD))
}

/// One request and its responses.
struct Exchange<'a> {
    forwarder: &'a Forwarder,
    name: Option<&'a Name>,
    method: Vec<u8>,
    framing: Framing,
    may_upgrade: bool,
    /// The request has the upstream proxy's password.
    has_login: bool,
    /// No more of the request will be sent.
    sent: CancellationToken,
    /// The sandbox has closed its direction, so a missing response is not the server's failure.
    is_abandoned: AtomicBool,
    /// The proxy can no longer send a response of its own.
    is_responding: AtomicBool,
}

impl<'a> Exchange<'a> {
    fn new(forwarder: &'a Forwarder, name: Option<&'a Name>, request: Request, has_login: bool) -> Self {
        Self {
            has_login,
            forwarder,
            name,
            may_upgrade: request.fields.get("upgrade").is_some(),
            method: request.method,
            framing: request.framing,
            sent: CancellationToken::new(),
            is_abandoned: AtomicBool::new(false),
            is_responding: AtomicBool::new(false),
        }
    }

    async fn run(&self, head: Vec<u8>, mut up: Pipe<'_>, mut down: Pipe<'_>) -> Result<Next, PipeError> {
        let mut download = pin!(self.download(&mut down));
        let uploaded = tokio::select! {
            biased;
            uploaded = self.upload(head, &mut up) => uploaded,
            next = &mut download => return next,
        };
        self.sent.cancel();
        let next = match uploaded {
            Ok(()) => return download.await,
            Err(PipeError::Closed) => {
                self.is_abandoned.store(true, Relaxed);
                let (_, next) = tokio::join!(timeout(DRAIN_TIMEOUT, up.close()), download);
                return next;
            }
            Err(error @ PipeError::Write(_)) => {
                timeout(DRAIN_TIMEOUT, download).await.map_err(|_| error)??
            }
            Err(error @ PipeError::Invalid(reason)) => {
                let rejection = self.forwarder.malformed(reason);
                if self.is_responding.load(Relaxed) {
                    return Err(error);
                }
                Next::Reject(rejection)
            }
            Err(error) => return Err(error),
        };
        // The rest of the body must not be read as a request.
        Ok(if matches!(next, Next::Reject(_)) { next } else { Next::Drain })
    }

    /// Sends the request, and then waits until the sandbox closes or sends more.
    async fn upload(&self, head: Vec<u8>, up: &mut Pipe<'_>) -> Result<(), PipeError> {
        up.write(&head).await?;
        drop(head);
        body::copy_request(up, self.framing, |trailers| self.forwarder.restrict_trailers(trailers)).await?;
        up.flush().await?;
        self.sent.cancel();
        up.fill().await
    }

    /// Copies the responses, and then waits for the end of the request.
    async fn download(&self, down: &mut Pipe<'_>) -> Result<Next, PipeError> {
        let copied = self.copy_responses(down).await.inspect_err(|error| {
            if !self.is_abandoned.load(Relaxed) {
                self.forwarder.fail_response(self.name, error);
            }
        });
        let mut next = match copied {
            Ok(next @ Next::Reject(_)) => return Ok(next),
            Ok(next) => next,
            // The sandbox gets the same bytes, and finds the fault itself.
            Err(PipeError::Closed | PipeError::Invalid(_)) => down.copy_rest().await.map(|()| Next::Close)?,
            Err(error) => return Err(error),
        };
        if matches!(next, Next::Request) && self.sent.run_until_cancelled(down.fill()).await.is_some() {
            down.close().await?;
            next = Next::Close;
        }
        self.sent.cancelled().await;
        Ok(next)
    }

    /// Copies any interim responses, and the final one.
    async fn copy_responses(&self, down: &mut Pipe<'_>) -> Result<Next, PipeError> {
        loop {
            let mut head = Vec::new();
            let read = read_head(down.from, &mut head).await;
            let status = status(&head);
            let framing = read.and_then(|()| {
                // The connection would become a tunnel, in which requests go unchecked.
                if status == Some(101) && !self.may_upgrade {
                    return Err(PipeError::Invalid("it switches protocols unasked"));
                }
                response_framing(&head, &self.method).map_err(PipeError::Invalid)
            });
            if let Err(PipeError::Invalid(reason)) = framing {
                let stopped = Stopped::Failed(format!("the server's response is not valid: {reason}"));
                return Ok(Next::Reject(self.forwarder.stopped(self.name, &stopped)));
            }
            if self.has_login && is_proxy_error(&head) {
                let stopped = Stopped::Failed(format!(
                    "the upstream proxy responded with {}",
                    status.unwrap_or_default()
                ));
                return Ok(Next::Reject(self.forwarder.stopped(self.name, &stopped)));
            }
            // If the head is incomplete, the sandbox gets what has arrived before `framing` reports the error.
            self.is_responding.store(true, Relaxed);
            down.write(&head).await?;
            drop(head);
            match framing? {
                Framing::Length(length) => down.copy(length).await?,
                Framing::Chunked => body::copy_chunks(down).await?,
                Framing::UntilClose => return down.copy_rest().await.map(|()| Next::Close),
            }
            down.flush().await?;
            match status {
                Some(101) => return Ok(Next::Tunnel),
                Some(100..200) => self.is_responding.store(false, Relaxed),
                _ => return Ok(Next::Request),
            }
        }
    }
}
