//! A control node on a simulated machine.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::Api;
use sandkeeper_control::config::{Config, DEFAULT_API_PORT, DEFAULT_PEER_PORT};
use sandkeeper_control::server;
use sandkeeper_control_log::storage::log::MemoryDisk;
use sandkeeper_transport::tls::Dialer;
use tokio_util::sync::CancellationToken;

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
    /// `settings` gets the machine's name and addresses.
    pub fn new(machine: Machine, settings: Config, sync_time: Duration) -> Self {
        let [api, peer] = [DEFAULT_API_PORT, DEFAULT_PEER_PORT].map(|port| SocketAddr::new(machine.ip, port));
        let config = Config {
            name: machine.name.to_owned(),
            data_dir: format!("./{}", machine.name).into(),
            listen_api: api,
            listen_peer: peer,
            advertise_api: api.to_string(),
            advertise_peer: peer.to_string(),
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

    /// Empties the disk of a node that is down. It will join as a new member.
    pub fn wipe(&self) -> io::Result<()> {
        self.disk.take();
        self.change_sync_time(|time| time);
        let mut config = self.config.borrow_mut();
        config.bootstrap_expect = None;
        if config.data_dir.exists() { std::fs::remove_dir_all(&config.data_dir) } else { Ok(()) }
    }
}

impl Software for Node {
    fn main(&self, stop: CancellationToken) -> Main {
        let (config, disk) = (self.config.borrow().clone(), self.disk.borrow().clone());
        Box::pin(async move {
            let listeners = [listen(config.listen_api).await?, listen(config.listen_peer).await?];
            Ok(server::simulate(config, listeners, disk, stop).await?)
        })
    }

    fn cut_power(&self) {
        let writes = self.disk.borrow().cut_power();
        if writes > 0 {
            tracing::info!(writes, "a power cut lost unsynced writes");
        }
    }
}
