//! The proxy's listeners, and its table of sandboxes.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use ipnet::Ipv4Net;
use parking_lot::Mutex;
use sandkeeper_proto::v1::{EgressOutcome, EgressProtocol};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::connection::Arrival;
use crate::dial::{Dialer, tuned};
use crate::handshake::{HandshakeId, Syn, can_hold_handshakes};
use crate::log::{Log, Stopped};
use crate::policy::Policy;
use crate::sandbox::{Answer, Counter, MAX_QUERIES, Sandbox, Slot};
use crate::upstream::UpstreamProxy;
use crate::{connection, dns, nflog};
use sandkeeper_egress_rules::Name;

/// The port to which the packet filter redirects TCP connections.
pub const TCP_PORT: u16 = 15_001;
/// The port to which it redirects DNS, over UDP and TCP.
pub const DNS_PORT: u16 = 15_053;

const MAX_THREADS: usize = 4;
/// How long a retiring proxy waits for its queries.
const QUERIES_TIMEOUT: Duration = Duration::from_secs(1);
const BACKLOG: i32 = 4_096;
/// The pause after a failure of a listener, such as for lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The settings of an agent's proxy.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address to listen on.
    pub address: Ipv4Addr,
    /// The network of the sandboxes, to which it never connects.
    pub subnet: Ipv4Net,
    /// The servers that it asks for names.
    pub name_servers: Vec<Ipv4Addr>,
    /// The parts of [`crate::PRIVATE_NETWORKS`] that it may connect to.
    pub allowed_private: Vec<Ipv4Net>,
    /// An HTTP proxy for all other networks, and a runtime whose threads can reach it.
    pub upstream: Option<(UpstreamProxy, Handle)>,
    /// The most connections of all sandboxes together. Each takes two file descriptors.
    pub max_connections: usize,
    /// Counts each decision.
    pub count: fn(EgressProtocol, EgressOutcome),
}

/// A running proxy. Dropping it closes its connections.
pub struct Proxy {
    /// Its own threads, so that traffic does not delay the agent's other work.
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
    /// For DNS over UDP, for all other TCP, and for DNS over TCP.
    listeners: [OwnedFd; 3],
    /// Receives the SYNs that the packet filter holds back, if this host supports that.
    syns: Option<OwnedFd>,
    retired: CancellationToken,
}

struct Shared {
    address: Ipv4Addr,
    /// By source address, which the packet filter checks.
    sandboxes: Mutex<HashMap<IpAddr, Arc<Sandbox>>>,
    dialer: Arc<Dialer>,
    connections: Arc<Semaphore>,
    max_connections: usize,
    count: Counter,
}

impl Proxy {
    /// Starts it in the calling thread's network namespace, which its threads inherit. Blocks.
    pub fn start(config: Config) -> io::Result<Self> {
        let proxy = Self::prepare(config, Vec::new())?;
        proxy.open().map(|()| proxy)
    }

    /// Like [`Self::start`], but it waits for [`Self::open`], and may take the listeners of a [retired](Self::retire) proxy.
    pub fn prepare(config: Config, mut listeners: Vec<OwnedFd>) -> io::Result<Self> {
        // A retired proxy passes on its three listeners, and then its socket for SYNs if it has one.
        let syns = match listeners.split_off(listeners.len().min(3)).pop() {
            None if can_hold_handshakes() => nflog::subscribe()?,
            inherited => inherited,
        };
        let listeners = <[OwnedFd; 3]>::try_from(listeners).or_else(|_| bind(config.address))?;
        let Config { address, subnet, name_servers, allowed_private, upstream, max_connections, count } =
            config;
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        let runtime =
            Builder::new_multi_thread().worker_threads(threads).thread_name("egress").enable_all().build()?;
        let entered = runtime.enter();
        let shared = Arc::new(Shared {
            address,
            sandboxes: Mutex::default(),
            dialer: Arc::new(Dialer::new(&name_servers, subnet, allowed_private, upstream)?),
            connections: Arc::new(Semaphore::new(max_connections)),
            max_connections,
            count,
        });
        drop(entered);
        let retired = CancellationToken::new();
        Ok(Self { runtime: Some(runtime), shared, listeners, syns, retired })
    }

    /// Begins to accept connections and queries. Until then, they wait in the listeners.
    pub fn open(&self) -> io::Result<()> {
        let _entered = self.runtime.as_ref().map(Runtime::enter);
        let [udp, tcp, dns] = &self.listeners;
        let queries =
            Arc::clone(&self.shared).serve_queries(Arc::new(UdpSocket::from_std(udp.try_clone()?.into())?));
        tokio::spawn(self.retired.clone().run_until_cancelled_owned(queries));
        for (listener, is_dns) in [(tcp, false), (dns, true)] {
            let accept =
                Arc::clone(&self.shared).accept(TcpListener::from_std(listener.try_clone()?.into())?, is_dns);
            tokio::spawn(self.retired.clone().run_until_cancelled_owned(accept));
        }
        if let Some(syns) = &self.syns {
            // Receiving works alike for all datagram sockets.
            let receive_syns =
                Arc::clone(&self.shared).receive_syns(UdpSocket::from_std(syns.try_clone()?.into())?);
            tokio::spawn(self.retired.clone().run_until_cancelled_owned(receive_syns));
        }
        Ok(())
    }

    /// Stops accepting, and returns the listeners for a successor. Open connections go on. May be repeated.
    pub async fn retire(&self) -> io::Result<Vec<OwnedFd>> {
        self.retired.cancel();
        // The successor needs the answers to the queries in progress.
        let sandboxes: Vec<_> = self.shared.sandboxes.lock().values().cloned().collect();
        let finished = async {
            for sandbox in sandboxes {
                drop(sandbox.queries.acquire_many(MAX_QUERIES as u32).await);
            }
        };
        let _ = tokio::time::timeout(QUERIES_TIMEOUT, finished).await;
        self.listeners.iter().chain(&self.syns).map(OwnedFd::try_clone).collect()
    }

    /// Whether any connection is open.
    pub fn is_in_use(&self) -> bool {
        self.shared.connections.available_permits() < self.shared.max_connections
    }

    /// The addresses that the sandbox at `address` was given for names, and when each expires.
    pub fn answers(&self, address: Ipv4Addr) -> Vec<(Ipv4Addr, Name, Instant)> {
        let answers = self.shared.sandbox(address.into()).map_or_default(|sandbox| sandbox.answers());
        answers.into_iter().map(|Answer { address, name, expiry }| (address, name, expiry)).collect()
    }

    /// Adds one of the [answers](Self::answers) of a retired proxy.
    pub fn remember(&self, address: Ipv4Addr, answer: Ipv4Addr, name: &Name, expiry: Instant) {
        if let Some(sandbox) = self.shared.sandbox(address.into()) {
            sandbox.remember_until(answer, name, expiry);
        }
    }

    /// Whether it serves the sandbox at `address`.
    pub fn knows(&self, address: Ipv4Addr) -> bool {
        self.shared.sandbox(address.into()).is_some()
    }

    /// Serves the sandbox at `address` under `policy`. Returns when the connections that this forbids are closed.
    pub async fn set_policy(&self, address: Ipv4Addr, policy: Arc<Policy>, log: &Log) {
        let new = || Arc::new(Sandbox::new(Arc::clone(&policy), log.clone(), self.shared.count));
        let sandbox = Arc::clone(self.shared.sandboxes.lock().entry(address.into()).or_insert_with(new));
        sandbox.log.set_recording(policy.needs_proxy());
        sandbox.set_policy(policy).await;
    }

    /// Closes the connections of the sandbox at `address`, and forgets it, so that the address can be reused.
    pub fn remove(&self, address: Ipv4Addr) {
        if let Some(sandbox) = self.shared.sandboxes.lock().remove(&address.into()) {
            sandbox.gone.cancel();
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        for sandbox in self.shared.sandboxes.lock().values() {
            sandbox.gone.cancel();
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").finish_non_exhaustive()
    }
}

impl Shared {
    fn sandbox(&self, address: IpAddr) -> Option<Arc<Sandbox>> {
        self.sandboxes.lock().get(&address).cloned()
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, is_dns: bool) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => self.serve_stream(stream, from, is_dns),
                Err(error) => pause(&error).await,
            }
        }
    }

    /// Gives an accepted stream to its held handshake, or else serves it as a new connection. One that cannot be
    /// served is closed.
    fn serve_stream(&self, stream: TcpStream, from: SocketAddr, is_dns: bool) {
        let Some(sandbox) = self.sandbox(from.ip()) else { return };
        let original = SockRef::from(&stream).original_dst_v4();
        let Some(chosen) = original.ok().and_then(|address| address.as_socket_ipv4()) else { return };
        let Ok(stream) = tuned(stream) else { return };
        let Some(stream) = sandbox.hand_over(stream, from.port(), chosen) else { return };
        let Some(slot) = self.admit(&sandbox, chosen, None) else { return };
        if is_dns {
            let connection = slot.connection.clone();
            let dialer = Arc::clone(&self.dialer);
            connection.spawn(async move { dns::serve(&dialer, &sandbox, slot.fill(stream)).await });
        } else {
            self.spawn(slot, Arrival::Accepted(stream), chosen);
        }
    }

    async fn receive_syns(self: Arc<Self>, syns: UdpSocket) {
        let mut buffer = [0; nflog::MESSAGE_BYTES];
        loop {
            match syns.recv(&mut buffer).await {
                Ok(length) => self.serve_syn(&buffer[..length]),
                // The queue has overflowed.
                Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error()) => {}
                Err(error) => pause(&error).await,
            }
        }
    }

    /// Serves the connection of a logged SYN, unless that is a repeat.
    fn serve_syn(&self, message: &[u8]) {
        let Some(syn) = nflog::packet(message).and_then(|packet| Syn::parse(packet, self.address)) else {
            return;
        };
        let id = syn.id;
        let Some(sandbox) = self.sandbox((*id.from.ip()).into()) else { return };
        if sandbox.has_handshake(id) {
            return;
        }
        if let Some(slot) = self.admit(&sandbox, id.to, Some(id)) {
            self.spawn(slot, Arrival::Held(syn), id.to);
        } else {
            // If the reset is not sent, the sandbox repeats its SYN.
            let _ = syn.reject(io::ErrorKind::ConnectionRefused);
        }
    }

    /// `None`: a limit is reached, which this logs.
    fn admit(
        &self,
        sandbox: &Arc<Sandbox>,
        to: SocketAddrV4,
        handshake: Option<HandshakeId>,
    ) -> Option<Slot> {
        let share = Arc::clone(&self.connections).try_acquire_owned().map_err(|_| {
            Stopped::Refused(format!("the agent has too many connections (limit {})", self.max_connections))
        });
        let record =
            |stopped| sandbox.record(EgressProtocol::Tcp, to.ip().to_string(), to.port(), Err(&stopped));
        share.and_then(|share| sandbox.admit(share, handshake)).map_err(record).ok()
    }

    fn spawn(&self, slot: Slot, arrival: Arrival, chosen: SocketAddrV4) {
        let connection = slot.connection.clone();
        connection.spawn(Box::pin(connection::serve(Arc::clone(&self.dialer), slot, arrival, chosen)));
    }

    async fn serve_queries(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = [0; dns::MAX_QUERY_BYTES];
        loop {
            let (length, from) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    pause(&error).await;
                    continue;
                }
            };
            let Some(sandbox) = self.sandbox(from.ip()) else { continue };
            let Ok(permit) = Arc::clone(&sandbox.queries).try_acquire_owned() else {
                let stopped =
                    Stopped::Refused(format!("the sandbox has too many queries (limit {MAX_QUERIES})"));
                sandbox.record(EgressProtocol::Dns, String::new(), 0, Err(&stopped));
                continue;
            };
            let query = buffer[..length].to_vec();
            let socket = Arc::clone(&socket);
            let dialer = Arc::clone(&self.dialer);
            tokio::spawn(async move {
                let responding = dns::respond(&dialer, &sandbox, &query, true);
                if let Some(Some(response)) = sandbox.gone.run_until_cancelled(responding).await {
                    // The sandbox repeats a query whose response is lost.
                    let _ = socket.send_to(&response, from).await;
                }
                drop(permit);
            });
        }
    }
}

fn bind(address: Ipv4Addr) -> io::Result<[OwnedFd; 3]> {
    let udp = std::net::UdpSocket::bind((address, DNS_PORT))?;
    udp.set_nonblocking(true)?;
    Ok([udp.into(), listen((address, TCP_PORT).into())?, listen((address, DNS_PORT).into())?])
}

fn listen(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

async fn pause(error: &io::Error) {
    tracing::warn!(%error, "a listener of the egress proxy has failed; retrying");
    sleep(ERROR_PAUSE).await;
}
