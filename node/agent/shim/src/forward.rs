//! `sandkeeper shim-forward`: forwards connections from host ports to a sandbox.
//!
//! It listens in the network namespace that it was started in, and dials from the bridge's namespace. It therefore
//! leaves nothing in the kernel's tables, and a sandbox sees only the connections, not the host.
//!
//! Its standard input is a locked file, which shows the agent that it is running. It prints `listening` once every port
//! is open, or `failed REASON` with none open. It exits when the agent kills it, or when `until` loses its writer. That
//! is the sandbox's shim, so it exits with the sandbox even without an agent.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::exit;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid, setsid};
use sandkeeper_agent_base::files::Durability;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::watch::this_process;
use super::{StageError, files};

/// The most connections of a sandbox at once; more wait in the kernel's queue. Each has two sockets and two buffers.
const MAX_CONNECTIONS: usize = 4_096;
/// The buffer size in bytes. All connections together use at most 128 MiB.
const BUFFER_BYTES: usize = 16 * 1024;
/// The listen backlog, a common value for servers.
const BACKLOG: i32 = 1_024;
/// The sandbox is on this host, so it responds or refuses at once unless its backlog is full.
const DIAL_DEADLINE: Duration = Duration::from_secs(10);
/// The idle time before keepalive probes, which free the slots of vanished peers.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The delay after an accept fails for lack of memory or descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The user `nobody`. The forwarder handles untrusted peers, and needs no privileges once its ports are open.
const NOBODY: u32 = 65_534;

/// A forwarder's configuration, which the agent writes to its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarding {
    /// The format.
    pub version: u32,
    /// The network namespace from which the sandbox is reached.
    pub from: PathBuf,
    /// The sandbox's address in that namespace.
    pub address: Ipv4Addr,
    /// The host address to listen on. `None`: all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<IpAddr>,
    /// Maps host ports to the sandbox's ports.
    pub ports: BTreeMap<u16, u16>,
    /// A FIFO that has a writer only while the sandbox is running.
    pub until: PathBuf,
    /// The file in which the forwarder records its process.
    pub process: PathBuf,
}

/// Forwards until the sandbox or the agent ends it.
pub(super) fn run(spec_path: &Path) -> Result<(), StageError> {
    setsid().map_err(StageError::context("cannot create a session"))?;
    let spec: Forwarding = files::read(spec_path)
        .and_then(|spec| spec.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(StageError::context("cannot read the forwarding configuration"))?;
    files::write(&spec.process, &this_process()?, Durability::UntilReboot)?;
    let Err(error) = prepare(&spec).and_then(|listeners| serve(listeners, spec.address));
    notify_agent(&format!("failed {error}").replace('\n', " "));
    Err(error)
}

/// Errors are ignored, because the agent may be gone.
fn notify_agent(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// An open port of the host.
struct Listener {
    socket: std::net::TcpListener,
    sandbox_port: u16,
}

/// Opens the ports, enters the bridge's namespace, and drops all privileges.
fn prepare(spec: &Forwarding) -> Result<Vec<Listener>, StageError> {
    raise_limit()?;
    let mut listeners = Vec::with_capacity(spec.ports.len());
    for (host_port, port) in &spec.ports {
        let listener = listen(spec.listen, *host_port).map_err(|cause| {
            let taken = cause.kind() == io::ErrorKind::AddrInUse;
            let why = if taken { " is in use by another program" } else { " cannot be opened" };
            StageError { what: format!("host port {host_port}{why}"), cause }
        })?;
        listeners.push(Listener { socket: listener, sandbox_port: *port });
    }
    let until = open_until(&spec.until)?;
    let from = File::open(&spec.from)
        .map_err(StageError::context(format!("cannot open the network namespace {}", spec.from.display())))?;
    setns(from, CloneFlags::CLONE_NEWNET).map_err(StageError::context("cannot enter the agent's network"))?;
    let uid = Uid::from_raw(NOBODY);
    let gid = Gid::from_raw(NOBODY);
    let dropped =
        setgroups(&[]).and_then(|()| setresgid(gid, gid, gid)).and_then(|()| setresuid(uid, uid, uid));
    // The user namespace of an agent without root may lack that user. Its root is an ordinary user of the host.
    let is_ordinary = || {
        std::fs::read_to_string("/proc/self/uid_map")
            .is_ok_and(|map| map.split_whitespace().nth(1) != Some("0"))
    };
    dropped
        .or_else(|error| if is_ordinary() { Ok(()) } else { Err(error) })
        .and_then(|()| prctl::set_no_new_privs())
        .map_err(StageError::context("cannot drop root privileges"))?;
    std::thread::Builder::new()
        .name("until the end".to_owned())
        .spawn(move || wait_until(&until))
        .map_err(StageError::context("cannot start a thread"))?;
    Ok(listeners)
}

fn raise_limit() -> Result<(), StageError> {
    let failed = "cannot raise the open file limit";
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(StageError::context(failed))?;
    let needed = 2 * MAX_CONNECTIONS as u64 + 256;
    setrlimit(Resource::RLIMIT_NOFILE, needed.min(hard), hard).map_err(StageError::context(failed))
}

/// Without an `address`, listens on all of the host's: dual-stack with IPv6, and otherwise IPv4 only.
fn listen(address: Option<IpAddr>, port: u16) -> io::Result<std::net::TcpListener> {
    let open = |address: IpAddr| {
        let address = SocketAddr::new(address, port);
        Socket::new(Domain::for_address(address), Type::STREAM, None).map(|socket| (socket, address))
    };
    let (socket, address) = match address {
        Some(address) => open(address)?,
        None => open(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| open(Ipv4Addr::UNSPECIFIED.into()))?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // This ignores only connections that are closing. Two listeners never share a port.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

fn open_until(fifo: &Path) -> Result<File, StageError> {
    OpenOptions::new()
        .read(true)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(fifo)
        .map_err(StageError::context(format!("cannot open {}", fifo.display())))
}

/// The kernel reports a hangup once a FIFO has had a writer and lost it. Its data is left for the agent to read.
fn wait_until(fifo: &File) {
    loop {
        let mut waited = [PollFd::new(fifo.as_fd(), PollFlags::empty())];
        match poll(&mut waited, PollTimeout::NONE) {
            Ok(_) if waited[0].revents().is_some_and(|events| !events.is_empty()) => exit(0),
            Ok(_) | Err(nix::Error::EINTR) => {}
            // After an error, it is left to the agent to stop the forwarder.
            Err(_) => return,
        }
    }
}

fn serve(listeners: Vec<Listener>, address: Ipv4Addr) -> Result<!, StageError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(StageError::context("cannot start the async runtime"))?;
    runtime.block_on(async {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut ports = JoinSet::new();
        for Listener { socket, sandbox_port } in listeners {
            let listener =
                TcpListener::from_std(socket).map_err(StageError::context("cannot use a socket"))?;
            ports.spawn(accept(listener, SocketAddrV4::new(address, sandbox_port), Arc::clone(&slots)));
        }
        notify_agent("listening");
        match ports.join_next().await {
            Some(Ok(never)) => match never {},
            ended => Err(StageError {
                what: format!("a port listener stopped ({ended:?})"),
                cause: io::ErrorKind::Other.into(),
            }),
        }
    })
}

async fn accept(listener: TcpListener, sandbox: SocketAddrV4, slots: Arc<Semaphore>) -> ! {
    loop {
        let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
        match listener.accept().await {
            Ok((client, _)) => {
                tokio::spawn(async move {
                    relay(client, sandbox).await;
                    drop(slot);
                });
            }
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Copies both ways until both directions are closed. A half-close is passed on. So is a reset, so that no peer
/// mistakes a truncated stream for a complete one.
async fn relay(mut client: TcpStream, sandbox: SocketAddrV4) {
    let Ok(Ok(mut server)) = timeout(DIAL_DEADLINE, TcpStream::connect(sandbox)).await else {
        reset(&client);
        return;
    };
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
    for stream in [&client, &server] {
        // A failure here only makes the connection slower.
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }
    if copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await.is_err() {
        reset(&client);
        reset(&server);
    }
}

/// Makes the close send a reset.
fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
