//! `sandkeeper shim-dns`: relays the queries of sandboxes to name servers that only the host can reach, on loopback or IPv6.
//!
//! It listens on the bridge's address, and runs in the host's network. It outlives the agent, as sandboxes do.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_shim::{ShimProcess, read_record, write_record};
use sandkeeper_async::blocking;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use super::name_servers::{self, PORT};
use sandkeeper_agent_shared_shim as shared_shim;

/// The first argument of the relay.
pub(crate) const STAGE: &str = "shim-dns";
/// The most queries and connections in progress, of all sandboxes and of one. Further ones are dropped.
const MAX_PENDING: usize = 400;
const MAX_PENDING_PER_SANDBOX: usize = 100;
/// The largest message over UDP.
const MAX_BYTES: usize = 4_096;
/// How long one name server may take. A sandbox's C library waits 5 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// The lifetime of a TCP connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How often it reads the host's name servers, and checks that the agent's network still exists.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Starts and stops an agent's relay. Its methods block.
#[derive(Clone, Debug)]
pub(crate) struct DnsRelay {
    program: PathBuf,
    /// Names the process.
    record: PathBuf,
    log: PathBuf,
}

impl DnsRelay {
    pub(crate) fn new(program: &Path, data_dir: &Path) -> Self {
        Self {
            program: program.to_owned(),
            record: data_dir.join("dns-relay.json"),
            log: shared_shim::log_path(data_dir, STAGE),
        }
    }

    /// Starts it unless it runs. The calling thread must be in the host's network.
    pub(crate) fn start(&self, hub: &Path, address: Ipv4Addr) -> io::Result<()> {
        let udp = match netns::inside(hub, || std::net::UdpSocket::bind((address, PORT))) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(()),
            bound => bound?,
        };
        let tcp = netns::inside(hub, || std::net::TcpListener::bind((address, PORT)))?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        // One may still listen in an earlier subnet.
        self.stop()?;
        // Names must resolve on a full disk too.
        let errors = shared_shim::log::open(&self.log).map_or_else(|_| Stdio::null(), Stdio::from);
        let mut command = Command::new(&self.program);
        command.arg0("sandkeeper").arg(STAGE).arg(hub).env_clear();
        let mut child =
            command.stdin(OwnedFd::from(udp)).stdout(OwnedFd::from(tcp)).stderr(errors).spawn()?;
        let process = ShimProcess::find(child.id().cast_signed()).ok_or(ErrorKind::NotFound)?;
        std::thread::Builder::new().spawn(move || child.wait())?;
        write_record(&self.record, &process, Durability::UntilReboot).map_err(|fault| {
            process.signal(Signal::SIGKILL);
            io::Error::other(fault)
        })
    }

    pub(crate) fn stop(&self) -> io::Result<()> {
        let Some(process) = read_record::<ShimProcess>(&self.record)? else { return Ok(()) };
        process.signal(Signal::SIGKILL);
        files::remove(&self.record).map_err(io::Error::other)
    }
}

/// The work in progress.
#[derive(Default)]
struct Pending {
    tasks: JoinSet<IpAddr>,
    by_sandbox: HashMap<IpAddr, usize>,
}

impl Pending {
    /// Drops the work if a limit is reached. The sandbox repeats a query that fails.
    fn spawn(&mut self, sandbox: IpAddr, work: impl Future + Send + 'static) {
        while let Some(Ok(done)) = self.tasks.try_join_next() {
            if let Some(count @ 2..) = self.by_sandbox.remove(&done) {
                self.by_sandbox.insert(done, count - 1);
            }
        }
        let count = self.by_sandbox.get(&sandbox).copied().unwrap_or_default();
        if self.tasks.len() < MAX_PENDING && count < MAX_PENDING_PER_SANDBOX {
            self.by_sandbox.insert(sandbox, count + 1);
            self.tasks.spawn(async move {
                work.await;
                sandbox
            });
        }
    }
}

/// Serves the sockets on standard input and output for as long as the namespace at `hub` has that name.
pub(crate) async fn serve(hub: PathBuf) -> io::Result<()> {
    let udp = Arc::new(UdpSocket::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?);
    let tcp = TcpListener::from_std(io::stdout().as_fd().try_clone_to_owned()?.into())?;
    let namespace = tokio::fs::metadata(&hub).await?.ino();
    let mut servers = blocking(name_servers::of_host).await;
    let mut refresh = interval(REFRESH_INTERVAL);
    let mut pending = Pending::default();
    let mut buffer = vec![0; MAX_BYTES];
    loop {
        tokio::select! {
            _ = refresh.tick() => {
                if tokio::fs::metadata(&hub).await?.ino() != namespace {
                    return Ok(());
                }
                servers = blocking(name_servers::of_host).await;
            }
            Ok((length, from)) = udp.recv_from(&mut buffer) => {
                let response = resolve(buffer[..length].to_vec(), servers.clone());
                let udp = Arc::clone(&udp);
                pending.spawn(from.ip(), async move { udp.send_to(&response.await, from).await });
            }
            Ok((client, from)) = tcp.accept() => {
                pending.spawn(from.ip(), timeout(CONNECTION_TIMEOUT, relay(client, servers.clone())));
            }
        }
    }
}

/// Returns the first server's response, or else SERVFAIL.
async fn resolve(mut query: Vec<u8>, servers: Vec<SocketAddr>) -> Vec<u8> {
    const IS_RESPONSE: u8 = 0x80;
    const SERVFAIL: u8 = 2;
    for server in servers {
        if let Ok(Ok(response)) = timeout(SERVER_TIMEOUT, ask(server, &query)).await {
            return response;
        }
    }
    if let [_, _, flags, code, ..] = &mut query[..] {
        *flags |= IS_RESPONSE;
        *code = SERVFAIL;
    }
    query
}

async fn ask(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; MAX_BYTES];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

async fn relay(mut client: TcpStream, servers: Vec<SocketAddr>) -> io::Result<()> {
    for server in servers {
        if let Ok(Ok(mut server)) = timeout(SERVER_TIMEOUT, TcpStream::connect(server)).await {
            return tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop);
        }
    }
    Ok(())
}
