//! The etcd cluster under test: three member processes with default settings.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::Process;
use etcd_client::{Client, ConnectOptions};
use sandkeeper_load::connections;
use tempfile::TempDir;
use test_ports::Ports;
use tokio::time::{sleep, timeout};

mod agents;
mod records;
mod scheduler;
mod work;

pub use records::fill;
pub use work::EtcdWork;

/// The cluster size.
const MEMBERS: usize = 3;
/// The timeout for cluster startup.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout before a client tries another member. etcd's own timeout would wait seven seconds for a
/// dead leader.
pub const ATTEMPT: Duration = Duration::from_millis(100);

/// An etcd cluster. Dropping it kills the members.
pub struct Etcd {
    members: Vec<Member>,
    initial: String,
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
        let ports = Ports::take(2 * MEMBERS);
        let url = |index: usize| format!("http://{}", ports.socket(index));
        let members: Vec<_> = (0..MEMBERS)
            .map(|index| Member {
                name: format!("m{index}"),
                client: url(index),
                peer: url(MEMBERS + index),
                process: None,
            })
            .collect();
        let named: Vec<_> = members.iter().map(|member| format!("{}={}", member.name, member.peer)).collect();
        let folder = tempfile::tempdir()?;
        let mut etcd = Self { members, initial: named.join(","), _ports: ports, folder };
        for index in 0..MEMBERS {
            etcd.start_member(index);
        }
        etcd.leader().await?;
        Ok(etcd)
    }

    /// The number of members.
    pub fn members(&self) -> usize {
        self.members.len()
    }

    /// Kills a member with -9.
    pub fn kill_member(&mut self, index: usize) {
        // Dropping the process kills it.
        self.members[index].process = None;
    }

    /// The process id of a member, or `None` while it is down.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.members[index].process.as_ref().map(Process::pid)
    }

    /// Starts or restarts a member.
    pub fn start_member(&mut self, index: usize) {
        let Member { name, client, peer, .. } = &self.members[index];
        let mut command = Command::new(program());
        command.args(["--name", name, "--data-dir"]).arg(self.folder.path().join(name));
        command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--initial-cluster", &self.initial, "--log-level", "error"]);
        // A million records come close to the default quota of 2 GiB.
        command.args(["--quota-backend-bytes", "8589934592"]);
        let log = self.folder.path().join(format!("{name}.log"));
        self.members[index].process = Some(Process::start(command, &log));
    }

    /// Opens enough connections for `callers` clients, spread evenly over the members.
    pub async fn clients(&self, callers: u16) -> anyhow::Result<Vec<Client>> {
        let mut clients = Vec::new();
        for number in 0..connections(callers, MEMBERS) {
            clients.push(connect(&self.members[number % MEMBERS].client).await?);
        }
        Ok(clients)
    }

    /// A connection to one member.
    pub async fn client_of(&self, index: usize) -> anyhow::Result<Client> {
        connect(&self.members[index].client).await
    }

    /// Waits until all running members agree on a leader, and returns its index.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let began = Instant::now();
        loop {
            if let Some(leader) = self.agreed_leader().await {
                return Ok(leader);
            }
            ensure!(began.elapsed() < TIMEOUT, "etcd has no leader after {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn agreed_leader(&self) -> Option<usize> {
        let (mut ids, mut leaders) = (Vec::new(), Vec::new());
        for member in &self.members {
            let mut client = timeout(ATTEMPT, connect(&member.client)).await.ok()?.ok()?;
            let status = timeout(ATTEMPT, client.status()).await.ok()?.ok()?;
            ids.push(status.header()?.member_id());
            leaders.push(status.leader());
        }
        let agreed = leaders.iter().all(|leader| *leader == leaders[0]);
        if agreed { ids.iter().position(|id| *id == leaders[0]) } else { None }
    }
}

async fn connect(url: &str) -> anyhow::Result<Client> {
    let options = ConnectOptions::new().with_connect_timeout(TIMEOUT).with_tcp_keepalive(TIMEOUT);
    Client::connect([url], Some(options)).await.with_context(|| format!("connecting to {url}"))
}
