//! The sockets that connect a container with the outside. Their peers do not move with it. Everything here blocks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::unistd::Pid;
use procfs::net::{TcpState, UnixState};
use procfs::process::{FDTarget, Process};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::overlay::with_own_directory;
use sandkeeper_agent_shim::supervisor::SOCKET;

/// Runs `work` in the network of a process.
pub(in crate::runtime::oci) fn in_network_of<T: Send>(
    pid: i32,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let network = File::open(format!("/proc/{pid}/ns/net"))?;
    with_own_directory(|| netns::enter_open(&network).and_then(|()| work()))
}

/// Makes programs in a network fall back to TCP. Go listens with Multipath TCP if it can, and CRIU cannot save that.
pub(in crate::runtime::oci) fn disable_multipath(network: &Path) -> io::Result<()> {
    netns::inside(network, || match fs::write("/proc/sys/net/mptcp/enabled", "0") {
        // The kernel was built without it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    })
}

/// The inodes of the connections that the supervisor has accepted.
pub(super) fn connections_to_agent(pid: i32) -> io::Result<Vec<u64>> {
    let all = Process::new(pid).and_then(|process| process.unix()).map_err(io::Error::other)?;
    let accepted = all.iter().filter(|socket| {
        socket.state == UnixState::CONNECTED && socket.path.as_deref() == Some(Path::new(SOCKET))
    });
    Ok(accepted.map(|socket| socket.inode).collect())
}

/// Resets the TCP and UDP connections of these processes, except those over loopback. `pid` is in their network.
pub(super) fn reset_outside(pid: i32, members: &[Pid]) -> io::Result<()> {
    let first = Process::new(pid).map_err(io::Error::other)?;
    // A host may lack IPv6.
    let tcp = first.tcp().map_err(io::Error::other)?.into_iter().chain(first.tcp6().unwrap_or_default());
    let udp = first.udp().map_err(io::Error::other)?.into_iter().chain(first.udp6().unwrap_or_default());
    let tcp = tcp
        .filter(|socket| socket.state != TcpState::Listen)
        .map(|socket| (socket.remote_address, socket.inode));
    let all = tcp.chain(udp.map(|socket| (socket.remote_address, socket.inode)));
    let outside = all
        .filter(|(peer, inode)| *inode != 0 && peer.port() != 0 && !peer.ip().to_canonical().is_loopback());
    let mut inodes: BTreeSet<u64> = outside.map(|(_, inode)| inode).collect();
    for member in members.iter().filter_map(|member| rustix::process::Pid::from_raw(member.as_raw())) {
        if inodes.is_empty() {
            break;
        }
        // A zombie has no descriptors.
        let files = Process::new(member.as_raw_nonzero().get()).and_then(|process| process.fd());
        for file in files.into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = file.target
                && inodes.contains(&inode)
            {
                // Several descriptors may share a socket, which needs only one reset.
                inodes.remove(&inode);
                let socket =
                    pidfd_getfd(pidfd_open(member, PidfdFlags::empty())?, file.fd, PidfdGetfdFlags::empty())?;
                rustix::net::connect_unspec(socket)?;
            }
        }
    }
    Ok(())
}
