//! A control node on a simulated machine.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::Api;
use sandkeeper_control::config::{Config, DEFAULT_API_PORT, DEFAULT_PEER_PORT};
use sandkeeper_control::server;
use sandkeeper_control_log::storage::log::MemoryDisk;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_transport::tls::Dialer;
use tokio_util::sync::CancellationToken;

use crate::disk::log_fault;
use crate::process::Main;
use crate::sockets::listen;
use crate::world::{Machine, Software};

pub struct Node {
    pub machine: Machine,
    pub api: Api,
    config: RefCell<Config>,
    disk: RefCell<MemoryDisk>,
    sync_time: Cell<Duration>,
}

impl Node {
    /// `settings` gets the machine's name, and at each start its addresses.
    pub fn new(machine: Machine, settings: Config, sync_time: Duration) -> Self {
        let api = SocketAddr::new(machine.ip(), DEFAULT_API_PORT);
        let config = Config {
            name: machine.name.to_owned(),
            data_dir: format!("./{}", machine.name).into(),
            ..settings
        };
        let api = Api { address: api.to_string(), dialer: Dialer::default(), token: None };
        let node = Self {
            machine,
            api,
            config: config.into(),
            disk: RefCell::default(),
            sync_time: sync_time.into(),
        };
        node.change_sync_time(|time| time);
        node
    }

    pub fn api_address(&self) -> SocketAddr {
        SocketAddr::new(self.machine.ip(), DEFAULT_API_PORT)
    }

    pub fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.machine.ip(), DEFAULT_PEER_PORT)
    }

    /// Sets `--join`, from its next start on.
    pub fn set_join(&self, peers: Vec<String>) {
        self.config.borrow_mut().join = peers;
    }

    pub fn change_sync_time(&self, change: impl FnOnce(Duration) -> Duration) {
        self.sync_time.update(change);
        self.disk.borrow().set_sync_time(self.sync_time.get());
    }

    /// Sets whether it asks for a vote, from its next start on.
    pub fn set_non_voter(&self, non_voter: bool) {
        self.config.borrow_mut().non_voter = non_voter;
    }

    pub fn is_non_voter(&self) -> bool {
        self.config.borrow().non_voter
    }

    /// Empties the disk of a node that is down. It will join `peers` as a new member.
    pub fn wipe(&self, peers: Vec<String>) -> io::Result<()> {
        self.set_join(peers);
        self.disk.take();
        self.change_sync_time(|time| time);
        let mut config = self.config.borrow_mut();
        config.bootstrap_expect = None;
        if config.data_dir.exists() { std::fs::remove_dir_all(&config.data_dir) } else { Ok(()) }
    }
}

impl Software for Node {
    const STOPS_AT_DISK_ERROR: bool = true;

    fn main(&self, stop: CancellationToken) -> Main {
        let config = Config {
            listen_api: self.api_address(),
            listen_peer: self.peer_address(),
            advertise_api: self.api_address().to_string(),
            advertise_peer: self.peer_address().to_string(),
            ..self.config.borrow().clone()
        };
        let disk = self.disk.borrow().clone().with_faults(log_fault);
        Box::pin(async move {
            let listeners = [listen(config.listen_api).await?, listen(config.listen_peer).await?];
            Ok(server::simulate(config, listeners, disk, stop).await?)
        })
    }

    fn cut_power(&self) {
        let writes = self.disk.borrow().cut_power();
        if writes > 0 {
            mark(Mark::UnsyncedWritesLost);
            tracing::info!(writes, "a power cut lost unsynced writes");
        }
    }
}
