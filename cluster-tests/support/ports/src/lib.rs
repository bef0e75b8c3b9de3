//! Reserves TCP ports for a test. This is a separate crate so that every crate's tests can use it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// Below the kernel's ephemeral ports (32,768 and up), and above the well-known ones.
const RANGE: std::ops::Range<u16> = 10_000..32_000;

/// Ports that are reserved until this is dropped.
///
/// Tests run in parallel, and the ports of a killed node look free to other tests. Each port therefore has a lock file,
/// which excludes both threads and processes.
#[derive(Debug)]
pub struct Ports {
    numbers: Vec<u16>,
    /// Held, never read.
    _locks: Vec<File>,
}

impl Ports {
    /// Reserves free ports.
    ///
    /// # Panics
    /// If too few are free, or the temporary directory is not writable.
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
        let folder = std::env::temp_dir().join("sandkeeper-test-ports");
        fs::create_dir_all(&folder).expect("the folder for temporary files is writable");
        let (mut numbers, mut locks) = (Vec::new(), Vec::new());
        for port in RANGE {
            if numbers.len() == count {
                break;
            }
            let lock = File::create(folder.join(port.to_string())).expect("a lock file can be made");
            // Other programs use ports too.
            if lock.try_lock().is_ok() && nobody_listens_at(port) {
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

/// Binds without listening. A child that another thread forks holds a copy of this socket until it calls exec, and a
/// listening copy would block the port's new owner.
fn nobody_listens_at(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a process may have one more socket");
    socket.set_reuse_address(true).expect("the option is there for each socket");
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).is_ok()
}
