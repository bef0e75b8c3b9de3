//! Gives containers a supervisor, and opens its socket.

pub(in crate::runtime) mod program;
pub(in crate::runtime) mod spec;
pub(in crate::runtime) mod start;

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use sandkeeper_agent_shim::enter::Host;
use sandkeeper_agent_shim::supervisor::SOCKET;

use crate::runtime::supervisor;

/// How long a relay may take to exit after its input has closed, before it is signalled.
pub(in crate::runtime) const RELAY_GRACE: Duration = Duration::from_secs(1);

/// Connects to the socket in the container whose first process is `host`. Blocks.
///
/// The container's root controls the path. So no link is followed, and the listener must be a process of the container.
pub(in crate::runtime) fn open_socket(host: Host) -> io::Result<UnixStream> {
    let path = SOCKET.trim_start_matches('/');
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let file = openat2(host.root()?, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;
    let socket = supervisor::connect(supervisor::path_of(file.as_fd()))?;
    let peer = nix::sys::socket::getsockopt(&socket, nix::sys::socket::sockopt::PeerCredentials)?.pid();
    let namespace = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid"));
    if peer != host.pid && namespace(peer)? != namespace(host.pid)? {
        return Err(ErrorKind::PermissionDenied.into());
    }
    Ok(socket)
}
