//! Lists the TCP connections to a sandbox's published ports, for its idle timeout.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs::{FromReadSI as _, ProcError, current_system_info};

use super::Networks;
use crate::blocking::blocking;
use crate::netns;
use crate::spec::SandboxSpec;

/// A connection that is open, or was closed within the last minute (`TIME_WAIT`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_open: bool,
}

impl Networks {
    /// Only the side that closes first remembers a connection, so both sides are listed where they are on this host.
    pub(crate) async fn connections(&self, sandbox: &SandboxSpec) -> io::Result<BTreeSet<Connection>> {
        let (ports, host_ports): (BTreeSet<_>, BTreeSet<_>) = sandbox.published().unzip();
        let on_the_host = move |Connection { local, remote, .. }: &Connection| {
            host_ports.contains(&local.port())
                || (remote.ip() == local.ip() && host_ports.contains(&remote.port()))
        };
        let mut found = blocking(move || list(&["tcp", "tcp6"], on_the_host)).await?;
        let address = self.addresses().of(&sandbox.sandbox_id);
        if let Some(address) = address {
            let hub = self.hub.path.clone();
            let forwarded = netns::on_a_thread(move || {
                netns::enter(&hub)?;
                list(&["tcp"], |Connection { remote, .. }| {
                    remote.ip() == address && ports.contains(&remote.port())
                })
            });
            found.extend(forwarded.await?);
        }
        Ok(found)
    }
}

/// The matching connections in the calling thread's network namespace. Blocks.
fn list(tables: &[&str], matches: impl Fn(&Connection) -> bool) -> io::Result<BTreeSet<Connection>> {
    let mut found = BTreeSet::new();
    for table in tables {
        let entries =
            match TcpNetEntries::from_file(format!("/proc/thread-self/net/{table}"), current_system_info()) {
                Ok(entries) => entries.0,
                // IPv6 is disabled.
                Err(ProcError::NotFound(_)) if *table == "tcp6" => continue,
                Err(error) => return Err(io::Error::other(error)),
            };
        let connection = |entry: &TcpNetEntry| Connection {
            local: entry.local_address,
            remote: entry.remote_address,
            is_open: entry.state == TcpState::Established,
        };
        found.extend(
            entries.iter().filter(|entry| entry.state != TcpState::Listen).map(connection).filter(&matches),
        );
    }
    Ok(found)
}
