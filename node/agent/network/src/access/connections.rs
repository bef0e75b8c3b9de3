//! Lists the TCP connections to a sandbox's published ports, for its idle timeout.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs::{FromReadSI as _, ProcError, current_system_info};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::SandboxSpec;
use tokio::time::{Instant, sleep_until};

use crate::Networks;

/// The kernel's tables are read at most this often, for all sandboxes together.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// A connection that is open in at least one direction, or was closed within the last minute (`TIME_WAIT`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_open: bool,
}

/// All connections at one time. Only the side that closes first remembers a connection, so both sides are listed where
/// they are on this host.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// When the read began.
    taken: Option<Instant>,
    /// The host's connections, by each of their ports that is on this host.
    by_host_port: HashMap<u16, Vec<Connection>>,
    /// The forwarders' connections, by the sandbox's address and port.
    forwarded: HashMap<SocketAddr, Vec<Connection>>,
}

impl Snapshot {
    /// Blocks, and leaves the calling thread in the hub's network namespace.
    fn read(hub: &Path) -> io::Result<Self> {
        let mut snapshot = Self::default();
        for connection @ Connection { local, remote, .. } in [list("tcp")?, list("tcp6")?].concat() {
            snapshot.by_host_port.entry(local.port()).or_default().push(connection);
            if remote.ip() == local.ip() {
                snapshot.by_host_port.entry(remote.port()).or_default().push(connection);
            }
        }
        if netns::is_named(hub) {
            netns::enter(hub)?;
            for connection in list("tcp")? {
                snapshot.forwarded.entry(connection.remote).or_default().push(connection);
            }
        }
        Ok(snapshot)
    }
}

impl Networks {
    /// Waits for a snapshot that is newer than this call. Concurrent callers share it.
    pub async fn connections(&self, sandbox: &SandboxSpec) -> io::Result<BTreeSet<Connection>> {
        let asked = Instant::now();
        let mut snapshot = self.connections.lock().await;
        if snapshot.taken.is_none_or(|taken| taken < asked) {
            sleep_until(snapshot.taken.map_or(asked, |taken| taken + READ_INTERVAL)).await;
            let taken = Some(Instant::now());
            let hub = self.hub.path.clone();
            *snapshot = Snapshot { taken, ..netns::on_a_thread(move || Snapshot::read(&hub)).await? };
        }
        let address = self.addresses().get(&sandbox.sandbox_id);
        let mut found = BTreeSet::<Connection>::new();
        for (port, host_port) in sandbox.published() {
            let forwarded =
                address.and_then(|address| snapshot.forwarded.get(&SocketAddr::from((address, port))));
            found.extend(snapshot.by_host_port.get(&host_port).into_iter().chain(forwarded).flatten());
        }
        Ok(found)
    }
}

/// The connections in one table of the calling thread's network namespace. Blocks.
fn list(table: &str) -> io::Result<Vec<Connection>> {
    let entries =
        match TcpNetEntries::from_file(format!("/proc/thread-self/net/{table}"), current_system_info()) {
            Ok(entries) => entries.0,
            // IPv6 is disabled.
            Err(ProcError::NotFound(_)) if table == "tcp6" => Vec::new(),
            Err(error) => return Err(io::Error::other(error)),
        };
    let connection = |entry: &TcpNetEntry| Connection {
        local: entry.local_address,
        remote: entry.remote_address,
        is_open: matches!(
            entry.state,
            TcpState::Established | TcpState::CloseWait | TcpState::FinWait1 | TcpState::FinWait2
        ),
    };
    Ok(entries.iter().filter(|entry| entry.state != TcpState::Listen).map(connection).collect())
}
