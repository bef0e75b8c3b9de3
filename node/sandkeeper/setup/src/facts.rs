//! What setup finds on the machine. Nothing here changes it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, Result};
use sandkeeper_control::internal::backup_contents::{RestoredNode, restored_node};
use sandkeeper_daemons::machine;
use sandkeeper_pki::files;
use uuid::Uuid;

use crate::layout::{AGENT_DATA, AGENT_TLS, NODE_DATA, NODE_TLS, RECORD};

/// Reserved for documentation, so only the default route leads there.
const ELSEWHERE: [&str; 2] = ["192.0.2.1:1", "[2001:db8::1]:1"];

/// Returns the text of a file, if it exists.
pub type Files<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

/// The machine before this run.
#[derive(Default)]
pub struct Facts {
    pub host_name: String,
    pub address: Option<String>,
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// Whether the package has installed the program, the units and the users.
    pub has_package: bool,
    /// Whether a control node or an agent has a certificate or data here.
    pub has_data: bool,
    /// Whether a control node has data here.
    pub has_node_data: bool,
    /// What `cluster restore` has written on a machine that is not set up yet.
    pub restored: Option<RestoredData>,
    /// Random hex digits, for the name of an ephemeral worker.
    pub unique: String,
    /// The variables of this process, which may have credentials for a store.
    pub store_variables: BTreeMap<String, String>,
}

/// The data directory of a secured cluster that no node has run on yet.
pub struct RestoredData {
    pub name: String,
    pub volume_store: Option<String>,
    pub is_hardened: bool,
}

impl Facts {
    /// `servers` are the control nodes to join.
    pub fn gather(servers: &[String]) -> Result<Self> {
        let is_used = |dir: &str| {
            fs::read_dir(dir)
                .into_iter()
                .flatten()
                .flatten()
                .any(|entry| entry.file_name() != "tls" && entry.file_name() != "lost+found")
        };
        let targets = servers.iter().map(String::as_str).chain(ELSEWHERE);
        // Data without a certificate or a record is what `cluster restore` leaves.
        let may_be_restored = is_used(NODE_DATA) && !has_certificate(NODE_TLS) && !Path::new(RECORD).exists();
        let restored = may_be_restored.then(|| restored_node(Path::new(NODE_DATA)).ok()).flatten().flatten();
        Ok(Self {
            has_node_data: is_used(NODE_DATA),
            restored: restored.filter(|node| node.contents.secured).map(
                |RestoredNode { name, contents, .. }| RestoredData {
                    name,
                    is_hardened: contents.protection.hardened == Some(true),
                    volume_store: contents.info.volume_store,
                },
            ),
            unique: Uuid::new_v4().simple().to_string()[..8].to_owned(),
            host_name: nix::unistd::gethostname()?.to_string_lossy().into_owned(),
            address: targets
                .filter_map(|target| target.to_socket_addrs().ok())
                .flatten()
                .find_map(source_address),
            cpu_millis: machine::cpu_millis(),
            memory_bytes: machine::memory_bytes().context("cannot read /proc/meminfo")?,
            has_package: Path::new("/usr/lib/systemd/system/sandkeeper-server.service").exists(),
            has_data: has_certificate(NODE_TLS)
                || has_certificate(AGENT_TLS)
                || is_used(NODE_DATA)
                || is_used(AGENT_DATA),
            store_variables: env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        })
    }
}

/// Whether a TLS directory is complete.
pub fn has_certificate(dir: &str) -> bool {
    Path::new(dir).join(files::CERTIFICATE).exists()
}

/// The [`Files`] of this machine.
pub fn read(path: &str) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {path}")),
    }
}

/// Connecting a UDP socket selects a route, and sends nothing.
fn source_address(target: SocketAddr) -> Option<String> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}
