//! Streams between the runner and the guest, multiplexed with yamux over one virtio-serial port.
//!
//! Each [`Session`] begins with a handshake (see [`link`]). It ends the guest's previous session and all its streams,
//! and reseeds the guest's random number generator. A restored VM therefore needs no preparation.

mod link;
mod port;
mod relay;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt, TokioAsyncReadCompatExt};
use tokio_util::task::AbortOnDropHandle;
use yamux::{Connection, Mode};

pub(crate) use self::link::Seed;
use self::link::{MAX_PACKET_BYTES, Packet};
use self::port::Port;
pub(crate) use self::relay::{TASK_LINGER, TCP_LINGER, relay};
use crate::protocol::{self, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, Open, Reply, Request, VERSION};

/// How many tasks and TCP connections a session may have. Each buffers at most 256 KiB at either end.
pub const MAX_CONNECTIONS: usize = 3_072;
/// The limit of a guest that an earlier release has booted. Every session starts with it.
const EARLIER_MAX_CONNECTIONS: usize = 512;
/// How many of them only tasks may use, so that visitors of a port cannot lock out commands.
const RESERVED_FOR_TASKS: usize = 64;
/// yamux ends a session that exceeds this. It allows for requests, and for streams that are being closed.
const MAX_STREAMS: usize = 4 * MAX_CONNECTIONS;

/// Agents recognize the error at [`MAX_CONNECTIONS`] by these words.
pub(crate) const FULL: &str = "tasks and connections";

/// The error for a session without a free permit.
fn limit_error(limit: usize, reserved: usize) -> io::Error {
    let remedy = if limit < MAX_CONNECTIONS {
        "raise the limit with `sandkeeper start --cold`"
    } else {
        "use more sandboxes"
    };
    let limit = limit - reserved;
    let reason =
        format!("the virtual machine has reached its limit of {limit} {FULL}; close some, or {remedy}");
    io::Error::new(ErrorKind::QuotaExceeded, reason)
}

/// One stream of a session.
pub type Stream = Compat<yamux::Stream>;

/// The runner's end. Clones share the session, which ends when the last one is dropped.
///
/// No method has a deadline, and a guest may never respond. All of them may be cancelled.
#[derive(Clone, Debug)]
pub struct Session {
    version: u32,
    opens: mpsc::Sender<oneshot::Sender<yamux::Stream>>,
    connections: Arc<Semaphore>,
    /// The guest's limit. It is asked for when the initial permits run out.
    limit: Arc<OnceCell<usize>>,
    _driver: Arc<AbortOnDropHandle<()>>,
}

/// A task or a TCP connection in the guest.
#[derive(Debug)]
pub struct Tunnel {
    stream: Stream,
    _permit: OwnedSemaphorePermit,
}

impl Tunnel {
    /// Copies bytes in both directions until both have ended, or one side is gone.
    pub async fn relay(self, socket: impl AsyncRead + AsyncWrite) {
        relay(self.stream, socket, None).await;
    }
}

impl Session {
    /// Starts a session on the host's end of the port. It waits until the guest has booted or resumed.
    pub async fn connect(port: impl AsyncRead + AsyncWrite + Send + 'static) -> io::Result<Self> {
        let (reader, mut writer) = tokio::io::split(port);
        let mut reader = BufReader::with_capacity(MAX_PACKET_BYTES, reader);
        let version = link::greet(&mut reader, &mut writer).await?;
        if version > VERSION {
            let reason =
                format!("the guest speaks protocol {version}, and this agent only {VERSION}; upgrade it");
            return Err(io::Error::new(ErrorKind::Unsupported, reason));
        }
        let (outgoing, packets) = tokio::io::duplex(MAX_PACKET_BYTES);
        let connection = Connection::new(tokio::io::join(reader, outgoing).compat(), config(), Mode::Client);
        let (opens, requests) = mpsc::channel(1);
        let driver = tokio::spawn(async move {
            tokio::select! {
                () = drive(connection, requests) => {}
                _ = link::send_packets(packets, writer) => {}
            }
        });
        let connections = Arc::new(Semaphore::new(EARLIER_MAX_CONNECTIONS));
        let limit = Arc::default();
        Ok(Self { version, opens, connections, limit, _driver: Arc::new(AbortOnDropHandle::new(driver)) })
    }

    /// The guest's [`VERSION`].
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Sends a request, and waits for its reply. Requests may run concurrently.
    pub async fn request(&self, request: Request) -> io::Result<Reply> {
        protocol::read(&mut self.open(&Open::Control(request)).await?, MAX_REPLY_BYTES).await
    }

    /// Opens the workload's output. Call it once in a session.
    pub async fn output(&self) -> io::Result<Stream> {
        self.open(&Open::Output).await
    }

    /// Connects to the supervisor. A refusal by the guest has the kind `ConnectionRefused`.
    pub async fn task(&self) -> io::Result<Tunnel> {
        self.tunnel(&Open::Task, 0).await
    }

    /// Connects to a port of the guest's loopback interface. A refusal by the guest has the kind `ConnectionRefused`.
    pub async fn tcp(&self, port: u16) -> io::Result<Tunnel> {
        self.tunnel(&Open::Tcp(port), RESERVED_FOR_TASKS).await
    }

    /// Waits until the port is closed, or the guest has violated the protocol.
    pub async fn closed(&self) {
        self.opens.closed().await;
    }

    /// Takes a permit, if that leaves `reserved` others.
    async fn permit(&self, reserved: usize) -> io::Result<OwnedSemaphorePermit> {
        let take = || {
            let permit = Arc::clone(&self.connections).try_acquire_owned().ok();
            permit.filter(|_| self.connections.available_permits() >= reserved)
        };
        if let Some(permit) = take() {
            return Ok(permit);
        }
        let ask = async || {
            if self.request(Request::ManyConnections).await? != Reply::Done {
                return Ok(EARLIER_MAX_CONNECTIONS);
            }
            self.connections.add_permits(MAX_CONNECTIONS - EARLIER_MAX_CONNECTIONS);
            io::Result::Ok(MAX_CONNECTIONS)
        };
        let limit = *self.limit.get_or_try_init(ask).await?;
        take().ok_or_else(|| limit_error(limit, reserved))
    }

    async fn tunnel(&self, open: &Open, reserved: usize) -> io::Result<Tunnel> {
        let permit = self.permit(reserved).await?;
        let mut stream = self.open(open).await?;
        match protocol::read(&mut stream, MAX_REPLY_BYTES).await? {
            Reply::Done => Ok(Tunnel { stream, _permit: permit }),
            Reply::Failed(failure) => Err(io::Error::new(ErrorKind::ConnectionRefused, failure)),
            _ => Err(io::Error::new(ErrorKind::InvalidData, "the guest sent an unexpected reply")),
        }
    }

    async fn open(&self, open: &Open) -> io::Result<Stream> {
        let closed = || io::Error::new(ErrorKind::NotConnected, "the connection to the guest is closed");
        let (sender, receiver) = oneshot::channel();
        self.opens.send(sender).await.map_err(|_| closed())?;
        let mut stream = receiver.await.map_err(|_| closed())?.compat();
        protocol::write(&mut stream, open).await?;
        Ok(stream)
    }
}

fn config() -> yamux::Config {
    let mut config = yamux::Config::default();
    // This keeps windows from growing. yamux panics if the number of streams is raised first.
    config.set_max_connection_receive_window(Some(MAX_STREAMS * yamux::DEFAULT_CREDIT as usize));
    config.set_max_num_streams(MAX_STREAMS);
    config
}

/// Runs the runner's end until it fails. The guest must not open streams.
async fn drive(
    mut connection: Connection<impl futures::AsyncRead + futures::AsyncWrite + Unpin>,
    mut requests: mpsc::Receiver<oneshot::Sender<yamux::Stream>>,
) {
    let mut waiting = None;
    poll_fn(|context| {
        loop {
            if waiting.is_none()
                && let Poll::Ready(request) = requests.poll_recv(context)
            {
                waiting = request;
            }
            if waiting.is_some()
                && let Poll::Ready(stream) = connection.poll_new_outbound(context)
            {
                let request = waiting.take();
                let Some((request, stream)) = request.zip(stream.ok()) else { return Poll::Ready(()) };
                let _ = request.send(stream);
                continue;
            }
            // This also drives the connection. Any result ends the session: a stream, an error or its end.
            let _ = ready!(connection.poll_next_inbound(context));
            return Poll::Ready(());
        }
    })
    .await;
}

/// Runs the guest's end on a non-blocking `port`, until it fails. `reseed` is called before each session, and `handle`
/// for each stream. The futures of `handle` are dropped when their session ends.
pub(crate) async fn serve<F: Future<Output = ()> + Send + 'static>(
    port: OwnedFd,
    reseed: impl Fn(&Seed) -> io::Result<()>,
    handle: impl Fn(io::Result<Open>, Stream) -> F + Clone + Send + 'static,
) -> io::Result<!> {
    let writer = Port::new(port.try_clone()?);
    let mut packets = link::Receiver::new(Port::new(port));
    let mut seed = receive(&mut packets, tokio::io::sink()).await?;
    loop {
        reseed(&seed)?;
        let (ours, theirs) = tokio::io::duplex(2 * MAX_PACKET_BYTES);
        let (mut outgoing, incoming) = tokio::io::split(ours);
        let send = async {
            writer.write_all(&link::welcome(&seed)).await?;
            let mut buffer = vec![0; MAX_PACKET_BYTES];
            while let count @ 1.. = outgoing.read(&mut buffer).await? {
                writer.write_all(&buffer[..count]).await?;
            }
            io::Result::Ok(())
        };
        let mut streams = JoinSet::new();
        let next = {
            let mut next = pin!(receive(&mut packets, incoming));
            tokio::select! {
                seed = &mut next => seed,
                // After a session has ended, the port is still read until the next hello.
                _ = futures::future::join(send, accept(theirs, &mut streams, handle.clone())) => next.await,
            }
        };
        // The old session's streams end before the new session begins.
        streams.shutdown().await;
        seed = next?;
    }
}

/// Copies a session's bytes until the next session begins, and returns its seed.
async fn receive(packets: &mut link::Receiver, mut session: impl AsyncWrite + Unpin) -> io::Result<Seed> {
    loop {
        match packets.next().await? {
            Packet::Hello(seed) => return Ok(seed),
            // A session that has failed drops its bytes.
            Packet::Data(bytes) => drop(session.write_all(bytes).await),
        }
    }
}

async fn accept<F: Future<Output = ()> + Send + 'static>(
    session: DuplexStream,
    streams: &mut JoinSet<()>,
    handle: impl Fn(io::Result<Open>, Stream) -> F + Clone + Send + 'static,
) {
    let mut connection = Connection::new(session.compat(), config(), Mode::Server);
    while let Some(Ok(stream)) = poll_fn(|context| connection.poll_next_inbound(context)).await {
        while streams.try_join_next().is_some() {}
        let mut stream = stream.compat();
        let handle = handle.clone();
        streams.spawn(async move {
            let open = protocol::read(&mut stream, MAX_REQUEST_BYTES).await;
            handle(open, stream).await;
        });
    }
}
