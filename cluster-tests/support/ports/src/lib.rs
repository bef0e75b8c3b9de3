//! Reserves TCP ports for a test. This is a separate crate so that every crate's tests can use it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self as unix, UnixDatagram};

use socket2::{Domain, Socket, Type};

/// Below the kernel's ephemeral ports (32,768 and up), and above the well-known ones.
const RANGE: std::ops::Range<u16> = 10_000..32_000;

/// Ports that are reserved until this is dropped.
///
/// Tests run in parallel, and the ports of a killed node look free to other tests. Each port therefore has a lock,
/// which excludes both threads and processes.
#[derive(Debug)]
pub struct Ports {
    numbers: Vec<u16>,
    /// Held, never read.
    _locks: Vec<UnixDatagram>,
}

impl Ports {
    /// Reserves free ports.
    ///
    /// # Panics
    /// If too few are free.
    pub fn take(count: usize) -> Self {
        Self::scan(count, false)
    }

    /// Reserves consecutive free ports.
    ///
    /// # Panics
    /// As [`Self::take`].
    pub fn consecutive(count: usize) -> Self {
        Self::scan(count, true)
    }

    fn scan(count: usize, consecutive: bool) -> Self {
        let mut numbers = Vec::new();
        let mut locks = Vec::new();
        for port in RANGE {
            if numbers.len() == count {
                break;
            }
            // Other programs use ports too.
            if let Some(lock) = lock(port)
                && nobody_listens_at(port)
            {
                numbers.push(port);
                locks.push(lock);
            } else if consecutive {
                numbers.clear();
                locks.clear();
            }
        }
        assert_eq!(numbers.len(), count, "ports in {RANGE:?} that nobody has");
        Self { numbers, _locks: locks }
    }

    /// `127.0.0.1:port` for the port at this index.
    ///
    /// # Panics
    /// If the index is out of range.
    pub fn socket(&self, index: usize) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.numbers[index]).into()
    }

    /// Whether nothing listens on any of them.
    pub fn are_free(&self) -> bool {
        self.numbers.iter().copied().all(nobody_listens_at)
    }

    /// `127.0.0.1:port` for each port.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.numbers.len()).map(|index| self.socket(index).to_string()).collect()
    }
}

/// Locks a port by binding an abstract socket. Unlike a lock file, that has no owner and leaves nothing behind, so all users
/// of a machine can share it. Like the port, it belongs to a network namespace.
fn lock(port: u16) -> Option<UnixDatagram> {
    let name = format!("sandkeeper-test-port-{port}");
    let address = unix::SocketAddr::from_abstract_name(name).expect("the name is short enough");
    match UnixDatagram::bind_addr(&address) {
        Ok(lock) => Some(lock),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => None,
        Err(error) => panic!("cannot lock port {port}: {error}"),
    }
}

/// Binds without listening. A child that another thread forks holds a copy of this socket until it calls exec, and a
/// listening copy would block the port's new owner.
fn nobody_listens_at(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a process may have one more socket");
    socket.set_reuse_address(true).expect("the option is there for each socket");
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).is_ok()
}
