//! Connects to the sandbox's own addresses, and binds them.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::error::cannot;
use crate::message::Failure;
use crate::user::read_regular;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most addresses of one name that are tried.
const MAX_ADDRESSES: usize = 3;
const BACKLOG: i32 = 128;
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Connects to a port at one of the sandbox's own names or addresses.
pub(super) fn connect_host(target: &v1::HostPort) -> Result<OwnedFd, Failure> {
    let own_name = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let host = if target.host.is_empty() { &own_name } else { &target.host };
    let port = u16::try_from(target.port).unwrap_or_default();
    let reason = format!("{host} is neither a name nor an address of the sandbox");
    let mut failure = Failure::new(TunnelFailureKind::PermissionDenied, reason);
    let addresses = resolve(host, &own_name, &read_regular("/etc/hosts".as_ref()));
    for address in addresses.into_iter().filter(|address| is_own(*address)).take(MAX_ADDRESSES) {
        match TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream.into()),
            Err(error) => failure = cannot(&format!("connect to port {port} of {host}"), &error),
        }
    }
    Err(failure)
}

/// Resolves a name without DNS. `hosts` is the content of `/etc/hosts`.
fn resolve(host: &str, own_name: &str, hosts: &str) -> Vec<IpAddr> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return vec![address.to_canonical()];
    }
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let address_of = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(&name)).then_some(address)
    };
    let listed: Vec<_> = hosts.lines().filter_map(address_of).collect();
    let is_local = name.rsplit('.').next() == Some("localhost") || name.eq_ignore_ascii_case(own_name);
    if listed.is_empty() && is_local { LOOPBACK.into() } else { listed }
}

/// Only the sandbox's own addresses can be bound.
fn is_own(address: IpAddr) -> bool {
    !address.is_multicast() && UdpSocket::bind((address, 0)).is_ok()
}

pub(super) fn connect_path(path: &Path) -> Result<OwnedFd, Failure> {
    dial(path).map_err(|error| cannot(&format!("connect to {}", path.display()), &error))
}

fn unix_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?)
}

fn dial(path: &Path) -> io::Result<OwnedFd> {
    let socket = unix_socket()?;
    // This also bounds the wait for a listener whose backlog is full.
    set_socket_timeout(&socket, Timeout::Send, Some(CONNECT_TIMEOUT))?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

/// Listening sockets. Dropping them removes their files.
pub(super) struct Bound {
    pub(super) sockets: Vec<OwnedFd>,
    pub(super) port: u16,
    file: Option<SocketFile>,
}

struct SocketFile {
    path: PathBuf,
    /// Another socket may have replaced it.
    inode: u64,
    /// Its directory was created for it.
    owns_directory: bool,
}

impl Bound {
    /// Binds the loopback addresses. Port 0 selects a free one.
    pub(super) fn port(wanted: i32) -> Result<Self, Failure> {
        let open = || -> io::Result<Self> {
            let wanted = u16::try_from(wanted).map_err(|_| ErrorKind::InvalidInput)?;
            let first = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted))?;
            let port = first.local_addr()?.port();
            // The sandbox may have no IPv6.
            let second = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).ok();
            let sockets = [first].into_iter().chain(second).map(OwnedFd::from).collect();
            Ok(Self { sockets, port, file: None })
        };
        open().map_err(|error| cannot(&format!("listen on port {wanted}"), &error))
    }

    /// Binds a Unix socket that only its owner can use. It replaces a socket on which nobody listens.
    pub(super) fn path(path: &Path) -> Result<Self, Failure> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
        if is_socket && dial(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            // If this fails, so does the bind.
            let _ = fs::remove_file(path);
        }
        Self::file(path, false).map_err(|error| cannot(&format!("listen on {}", path.display()), &error))
    }

    /// Binds a Unix socket in a new private directory, in the first of `parents` that allows it.
    pub(super) fn temporary(id: &str, parents: &[PathBuf]) -> Result<Self, Failure> {
        let mut bound = Err(ErrorKind::NotFound.into());
        for directory in parents.iter().map(|parent| parent.join(format!("ssh-{id}"))) {
            bound = DirBuilder::new().mode(0o700).create(&directory).and_then(|()| {
                Self::file(&directory.join("agent"), true).inspect_err(|_| _ = fs::remove_dir(&directory))
            });
            if bound.is_ok() {
                break;
            }
        }
        bound.map_err(|error| cannot("create a socket in /tmp, /dev/shm or the home directory", &error))
    }

    fn file(path: &Path, owns_directory: bool) -> io::Result<Self> {
        let socket = unix_socket()?;
        bind(&socket, &SocketAddrUnix::new(path)?)?;
        let file = SocketFile { path: path.to_owned(), inode: fs::metadata(path)?.ino(), owns_directory };
        let bound = Self { sockets: vec![socket], port: 0, file: Some(file) };
        // Nobody can connect before it listens.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        listen(&bound.sockets[0], BACKLOG)?;
        Ok(bound)
    }

    /// The path of a Unix socket, or nothing.
    pub(super) fn shown_path(&self) -> String {
        self.file.as_ref().map_or_default(|file| file.path.to_string_lossy().into_owned())
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        let Some(SocketFile { path, inode, owns_directory }) = &self.file else { return };
        if fs::symlink_metadata(path).is_ok_and(|found| found.ino() == *inode) {
            let _ = fs::remove_file(path);
        }
        if let Some(directory) = path.parent().filter(|_| *owns_directory) {
            let _ = fs::remove_dir(directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn names_resolve_without_dns() {
        let hosts = "127.0.1.1\tWeb web.internal # db\n192.0.2.1 db\n";
        let found = |host| resolve(host, "own", hosts).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(found("web."), ["127.0.1.1"]);
        assert_eq!(found("db"), ["192.0.2.1"]);
        assert_eq!(found("::ffff:127.0.0.2"), ["127.0.0.2"]);
        for name in ["OWN", "app.localhost"] {
            assert_eq!(found(name), ["127.0.0.1", "::1"]);
        }
        assert!(found("notlocalhost").is_empty());
    }

    #[test]
    fn a_socket_file_replaces_only_a_stale_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let kind = || Bound::path(&path).map(drop).map_err(|failure| failure.kind);
        fs::write(&path, "data").unwrap();
        assert_eq!(kind(), Err(TunnelFailureKind::AlreadyExists));
        fs::remove_file(&path).unwrap();
        let live = UnixListener::bind(&path).unwrap();
        assert_eq!(kind(), Err(TunnelFailureKind::AlreadyExists));
        // A child that another test has just forked may hold a copy of the descriptor.
        rustix::net::shutdown(&live, rustix::net::Shutdown::Both).unwrap();
        assert_eq!(kind(), Ok(()));
        assert!(!path.exists());
    }
}
