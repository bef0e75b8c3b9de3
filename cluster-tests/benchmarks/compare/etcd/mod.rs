//! The etcd cluster under test: three member processes with default settings and mutual TLS.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use cluster_tests::{Dialer, Process};
use etcd_client::{Channel, Client};
use sandkeeper_load::connections;
use tempfile::TempDir;
use test_ports::Ports;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::compare::certificates::Certificates;
use crate::compare::system::{NODES, System};

mod agents;
mod records;
mod scheduler;
mod work;

pub use records::fill;
pub use work::EtcdWork;

/// The timeout for cluster startup.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// An etcd cluster. Dropping it kills the members.
pub struct Etcd {
    members: Vec<Member>,
    initial: String,
    certificates: Certificates,
    dialer: Dialer,
    _ports: Ports,
    folder: TempDir,
}

struct Member {
    name: String,
    client: String,
    peer: String,
    /// `None` while the member is down.
    process: Option<Process>,
}

/// The etcd binary: `$ETCD`, or `etcd` in `PATH`.
pub fn program() -> String {
    std::env::var("ETCD").unwrap_or_else(|_| "etcd".to_owned())
}

impl Etcd {
    /// Starts a new cluster, and waits until it has a leader.
    pub async fn start() -> anyhow::Result<Self> {
        let ports = Ports::take(2 * NODES);
        let url = |index: usize| format!("https://{}", ports.socket(index));
        let members: Vec<_> = (0..NODES)
            .map(|index| Member {
                name: format!("m{index}"),
                client: url(index),
                peer: url(NODES + index),
                process: None,
            })
            .collect();
        let named: Vec<_> = members.iter().map(|member| format!("{}={}", member.name, member.peer)).collect();
        let folder = tempfile::tempdir()?;
        let certificates = Certificates::generate(folder.path())?;
        let Certificates { ca, client, .. } = &certificates;
        let dialer =
            Dialer::client(Some(ca.as_str()), Some((client.certificate.as_str(), client.key.as_str())))?;
        let mut etcd =
            Self { members, initial: named.join(","), certificates, dialer, _ports: ports, folder };
        for index in 0..NODES {
            etcd.launch(index);
        }
        etcd.leader().await?;
        Ok(etcd)
    }

    /// Opens enough connections for `callers` clients, spread evenly over the members.
    pub async fn clients(&self, callers: u16) -> anyhow::Result<Vec<Client>> {
        let mut clients = Vec::new();
        for number in 0..connections(callers, NODES) {
            clients.push(self.connect(number % NODES).await?);
        }
        Ok(clients)
    }

    async fn agreed_leader(&self) -> Option<usize> {
        let (mut ids, mut leaders) = (Vec::new(), Vec::new());
        for index in 0..NODES {
            let mut client = self.connect(index).await.ok()?;
            let status = timeout(STATUS_TIMEOUT, client.status()).await.ok()?.ok()?;
            ids.push(status.header()?.member_id());
            leaders.push(status.leader());
        }
        let agreed = leaders.iter().all(|leader| *leader == leaders[0]);
        if agreed { ids.iter().position(|id| *id == leaders[0]) } else { None }
    }
}

impl System for Etcd {
    type Client = Client;

    fn process(&mut self, node: usize) -> &mut Option<Process> {
        &mut self.members[node].process
    }

    fn launch(&mut self, node: usize) {
        let Member { name, client, peer, .. } = &self.members[node];
        let mut command = Command::new(program());
        command.args(["--name", name, "--data-dir"]).arg(self.folder.path().join(name));
        command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--initial-cluster", &self.initial, "--log-level", "error"]);
        for prefix in ["--", "--peer-"] {
            command.arg(format!("{prefix}client-cert-auth"));
            let flags = ["trusted-ca-file", "cert-file", "key-file"];
            for (flag, file) in flags.into_iter().zip(self.certificates.server_files()) {
                command.arg(format!("{prefix}{flag}")).arg(file);
            }
        }
        // A million records come close to the default quota of 2 GiB.
        command.args(["--quota-backend-bytes", "8589934592"]);
        let log = self.folder.path().join(format!("{name}.log"));
        self.members[node].process = Some(Process::start(command, &log));
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        let began = Instant::now();
        loop {
            if let Some(leader) = self.agreed_leader().await {
                return Ok(leader);
            }
            ensure!(began.elapsed() < TIMEOUT, "etcd has no leader after {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Client> {
        // The dialer adds TLS, as it does for Sandkeeper's client. tonic would refuse an `https` URL.
        let endpoint = Endpoint::from_shared(self.members[node].client.replace("https:", "http:"))?;
        Ok(Client::from_channel(Channel::Tonic(self.dialer.connect_lazy(&endpoint, TIMEOUT)), None).await?)
    }

    async fn write(client: &Client, name: &str) -> anyhow::Result<()> {
        Ok(work::put(client.kv_client(), name).await?)
    }

    async fn read(client: &Client, name: &str) -> anyhow::Result<()> {
        let response = client.kv_client().get(format!("sandboxes/{name}"), None).await?;
        ensure!(!response.kvs().is_empty(), "etcd has no record {name}");
        Ok(())
    }
}
