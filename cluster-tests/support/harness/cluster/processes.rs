//! The processes of a cluster.

use std::path::{Path, PathBuf};

use crate::{Links, Process, Proxy};

/// A control node's process.
#[derive(Debug)]
pub struct NodeProcess {
    /// Its name.
    pub name: String,
    /// `host:port` for clients and agents.
    pub api: String,
    /// `host:port` for peers.
    pub peer: String,
    /// `host:port` for metrics and health.
    pub http: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// `None` while it is not running.
    pub process: Option<Process>,
    /// Whether it gets `--tls-dir`. Changes apply to later starts.
    pub tls: bool,
    /// The API and peer addresses that it advertises, if it does not listen on them, as behind [`Links`].
    pub(super) doors: Option<(String, String)>,
}

impl NodeProcess {
    /// Sets the addresses that it advertises. Changes apply to later starts.
    pub fn advertise(&mut self, api: String, peer: String) {
        self.doors = Some((api, peer));
    }

    /// The address that peers use.
    pub fn advertised_peer(&self) -> &str {
        self.doors.as_ref().map_or(&self.peer, |(_, peer)| peer)
    }

    /// The address that agents use.
    pub fn advertised_api(&self) -> &str {
        self.doors.as_ref().map_or(&self.api, |(api, _)| api)
    }
}

/// An agent's process.
#[derive(Debug)]
pub struct AgentProcess {
    /// Its name.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// `None` while it is not running.
    pub process: Option<Process>,
    /// Its proxy to the control nodes, if `ClusterOptions::proxies` is set.
    pub proxy: Option<Proxy>,
    /// Its flags. Changes apply to later starts.
    pub flags: Vec<String>,
    /// Its extra environment variables. Changes apply to later starts.
    pub environment: Vec<(String, String)>,
    /// Whether it gets `--tls-dir`. Changes apply to later starts.
    pub tls: bool,
}

impl NodeProcess {
    /// Describes a node without starting it.
    pub(super) async fn new(
        index: usize,
        addresses: [String; 3],
        data_dirs: &Path,
        links: Option<&mut Links>,
        tls: bool,
    ) -> Self {
        let [api, peer, http] = addresses;
        let doors = match links {
            Some(links) => Some((links.door(index, &api).await, links.door(index, &peer).await)),
            None => None,
        };
        let name = format!("n{index}");
        Self { data_dir: data_dirs.join(&name), name, api, peer, http, process: None, tls, doors }
    }
}
