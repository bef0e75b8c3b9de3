//! TCP proxies between control nodes and agents that can cut, delay or break each direction of each link, without root.
//!
//! A node advertises a proxy listener in place of each of its ports. The kernel (`sock_diag`, `/proc`) identifies the
//! process that connects, so nodes and agents need no support for this.

mod carry;
mod fault;
mod listener;
mod peer_lookup;
mod sockets;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use test_ports::Ports;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};

pub use fault::LinkFault;
use fault::LinkFaults;
use peer_lookup::Lookup;

/// Worker threads for listeners and connections.
const THREADS: usize = 2;
/// How many accepted connections may wait for their peer lookup.
const PENDING_LOOKUPS: usize = 256;

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Party {
    /// A control node, by its index.
    Node(usize),
    /// An agent process, by its index.
    Agent(usize),
    /// A gateway that uses the addresses that the nodes advertise.
    Gateway,
}

/// A source and a destination.
pub type Link = (Party, Party);

/// The behaviour of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quality {
    /// Nothing is delivered, and the sender sees no error. As with TCP, the data arrives when the link heals.
    pub cut: bool,
    /// Added latency.
    pub delay: Duration,
    /// Bandwidth limit in bytes per second.
    pub rate: Option<u64>,
    /// The fraction of packets that are lost. Each delays the data behind it by a retransmission timeout.
    pub loss: f64,
}

/// How often faults affected traffic.
#[derive(Debug, Default)]
pub struct Counters {
    /// Bytes were delayed.
    pub delayed: AtomicU64,
    /// Bytes were held back by a bandwidth limit.
    pub throttled: AtomicU64,
    /// A packet was lost.
    pub lost: AtomicU64,
    /// A connection was broken.
    pub broken: AtomicU64,
}

/// The quality of each impaired link.
pub type Conditions = BTreeMap<Link, Quality>;

/// State shared by listeners and connections.
#[derive(Debug)]
struct Shared {
    conditions: watch::Sender<Conditions>,
    /// The active faults, which together make up `conditions`.
    faults: Mutex<LinkFaults>,
    /// How often each link held back data or a connection because it was cut.
    held: Mutex<BTreeMap<Link, u64>>,
    /// A counter that rises when connections must be broken, and the parties whose connections those are.
    breaks: watch::Sender<(u64, Vec<Party>)>,
    /// The party of each process ID.
    parties: Mutex<HashMap<u32, Party>>,
    /// Accepted connections that wait for their peer lookup.
    lookups: mpsc::Sender<Lookup>,
    counters: Counters,
}

impl Shared {
    fn hold(&self, link: Link) {
        *self.held.lock().entry(link).or_default() += 1;
    }

    fn held_on<'a>(&self, links: impl IntoIterator<Item = &'a Link>) -> u64 {
        let held = self.held.lock();
        links.into_iter().filter_map(|link| held.get(link)).sum()
    }
}

/// All links of a cluster. Dropping this closes them.
#[derive(Debug)]
pub struct Links {
    shared: Arc<Shared>,
    /// Runs the listeners and peer lookups, so that a busy test does not delay heartbeats. `None` only during drop.
    runtime: Option<Runtime>,
    ports: Vec<Ports>,
}

impl Default for Links {
    fn default() -> Self {
        Self::new()
    }
}

impl Links {
    /// Creates a set without links.
    ///
    /// # Panics
    /// If no thread can be started.
    pub fn new() -> Self {
        let (lookups, receiver) = mpsc::channel(PENDING_LOOKUPS);
        let shared = Shared {
            conditions: watch::channel(Conditions::new()).0,
            faults: Mutex::default(),
            held: Mutex::default(),
            breaks: watch::channel((0, Vec::new())).0,
            parties: Mutex::default(),
            lookups,
            counters: Counters::default(),
        };
        let shared = Arc::new(shared);
        let runtime =
            Builder::new_multi_thread().worker_threads(THREADS).thread_name("links").enable_all().build();
        let runtime = runtime.expect("threads can be started");
        runtime.spawn(peer_lookup::look_up(receiver, Arc::downgrade(&shared)));
        Self { shared, runtime: Some(runtime), ports: Vec::new() }
    }

    /// Starts a proxy listener for a node's port, and returns the address that the node must advertise.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn door(&mut self, node: usize, port: &str) -> String {
        let ports = Ports::take(1);
        let address = ports.addresses().remove(0);
        let behind = port.parse().expect("nodes of a test have addresses of numbers");
        let shared = Arc::clone(&self.shared);
        let (open, opened) = oneshot::channel();
        let listens = address.clone();
        self.runtime.as_ref().expect("it is there until the links are dropped").spawn(async move {
            let listener =
                TcpListener::bind(listens).await.expect("a port that was taken can be listened on");
            // The caller waits for this.
            let _ = open.send(());
            listener::open(listener, behind, Party::Node(node), shared).await;
        });
        opened.await.expect("the listener is bound");
        self.ports.push(ports);
        address
    }

    /// Records which party a process is.
    pub fn introduce(&self, pid: u32, party: Party) {
        let mut parties = self.shared.parties.lock();
        parties.retain(|_, known| *known != party);
        parties.insert(pid, party);
    }

    /// Impairs links until the returned fault is dropped.
    pub fn impair(&self, conditions: Conditions) -> LinkFault {
        LinkFault::inject(&self.shared, conditions)
    }

    /// Breaks all connections that these parties opened, like a firewall that loses its state.
    pub fn break_connections(&self, of: Vec<Party>) {
        self.shared.breaks.send_modify(|(count, whose)| {
            *count += 1;
            *whose = of;
        });
    }

    /// How often faults have affected traffic so far.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A thread of another runtime must not block.
            runtime.shutdown_background();
        }
    }
}

impl Counters {
    fn count(of: &AtomicU64) {
        of.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
