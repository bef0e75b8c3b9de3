//! Asks addresses for their status, to learn which node is behind each.

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_client::{Client, ClientError, ConfigError, v1};
use tokio_util::task::AbortOnDropHandle;

use super::problem::{Kind, Problem};

/// The shortest time that a node gets to respond, unless `--deadline` is shorter still.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// With a long `--deadline`, a node gets this fraction of it. A command asks in up to this many rounds.
const DEADLINE_SHARE: u32 = 5;

/// A node that responded.
#[derive(Clone)]
pub struct Responder {
    /// A client for the address at which it responded.
    pub client: Client,
    pub status: v1::GetStatusResponse,
}

impl Responder {
    pub fn name(&self) -> &str {
        self.status.header.as_ref().map_or("", |header| &header.node)
    }

    /// Whether it belongs to another cluster than `cluster_id`. A node that is still joining has no cluster ID.
    pub fn is_foreign(&self, cluster_id: &str) -> bool {
        !cluster_id.is_empty() && !self.status.cluster_id.is_empty() && self.status.cluster_id != cluster_id
    }

    /// Identifies the node, for a message about an address that leads to the wrong one.
    pub fn describe(&self, cluster_id: &str) -> String {
        let name = self.name();
        if self.is_foreign(cluster_id) {
            format!("{name} of another cluster ({})", self.status.cluster_id)
        } else if self.status.state == "removed" {
            format!("{name} (removed from the cluster)")
        } else if self.status.members.is_empty() {
            format!("{name} (not in any cluster yet)")
        } else {
            name.to_owned()
        }
    }
}

/// The result of probing an address.
pub struct Probe {
    pub address: String,
    pub result: Result<Responder, ClientError>,
}

/// The responses at the addresses in `--servers`. At least one node responded.
pub struct Given {
    pub probes: Vec<Probe>,
    /// The cluster of the first node that has one, or empty.
    pub cluster_id: String,
    /// How long each node gets to respond.
    pub timeout: Duration,
}

impl Given {
    /// Asks all addresses in `--servers` concurrently.
    pub async fn probe(context: &Context) -> Result<Self, CliError> {
        let client = context.client.clone();
        let deadline = context.client.deadline();
        let mut timeout = (deadline / DEADLINE_SHARE).max(NODE_TIMEOUT).min(deadline);
        let with_full_deadline = AbortOnDropHandle::new(tokio::spawn(async move { client.status().await }));
        let mut probes = all(&context.client, context.client.servers(), timeout).await;
        if probes.iter().all(|probe| probe.result.is_err()) {
            // The nodes may be starting, or the link may be slow. Wait for them as any other command would.
            with_full_deadline.await.map_err(anyhow::Error::from)??;
            if probes.iter().any(|probe| matches!(probe.result, Err(ClientError::Deadline { .. }))) {
                timeout = deadline;
            }
            probes = all(&context.client, context.client.servers(), timeout).await;
        }
        if probes.iter().all(|probe| probe.result.is_err()) {
            let last = probes.pop();
            if let Some(Probe { result: Err(error), .. }) = last {
                return Err(error.into());
            }
        }
        let mut ids = probes.iter().flat_map(|probe| &probe.result).map(|node| &node.status.cluster_id);
        let cluster_id = ids.find(|id| !id.is_empty()).cloned().unwrap_or_default();
        Ok(Self { probes, cluster_id, timeout })
    }

    /// The addresses at which a node of the cluster responded.
    pub fn responsive(&self) -> Vec<String> {
        let usable =
            |probe: &&Probe| probe.result.as_ref().is_ok_and(|node| !node.is_foreign(&self.cluster_id));
        self.probes.iter().filter(usable).map(|probe| probe.address.clone()).collect()
    }

    /// A problem for each address that leads to another cluster.
    pub fn foreign(&self) -> Vec<Problem> {
        let problem = |probe: &Probe| {
            let node = probe.result.as_ref().ok().filter(|node| node.is_foreign(&self.cluster_id))?;
            Some(stray(&probe.address, node, &self.cluster_id))
        };
        self.probes.iter().filter_map(problem).collect()
    }
}

/// The problem of an address in `--servers` that leads to a node outside the cluster.
pub fn stray(address: &str, node: &Responder, cluster_id: &str) -> Problem {
    let message =
        format!("{address} in --servers is not a member: it leads to {}.", node.describe(cluster_id));
    Problem::for_node(Kind::WrongNode, address, message)
}

/// Asks the addresses concurrently, with the credentials of `client`. A refused connection fails at once.
pub async fn all(
    client: &Client,
    addresses: impl IntoIterator<Item = &str>,
    timeout: Duration,
) -> Vec<Probe> {
    let status = async |address: &str| -> Result<Responder, ClientError> {
        let builder = client.to_builder().servers([address]).deadline(timeout);
        let client = builder.unreachable_after(Duration::ZERO).build()?;
        Ok(Responder { status: client.status().await?, client })
    };
    let probe = async |address: &str| Probe { address: address.to_owned(), result: status(address).await };
    join_all(addresses.into_iter().map(|address| probe(address))).await
}

/// Why a call to one node failed, in one line.
pub fn reason(error: &ClientError) -> String {
    match error {
        ClientError::Config(ConfigError::BadAddress { reason, .. }) => format!("invalid address: {reason}"),
        ClientError::Deadline { deadline, failures, .. }
            if failures.iter().all(sandkeeper_client::ServerFailure::is_silence) =>
        {
            no_response(*deadline)
        }
        ClientError::Unreachable(failures) | ClientError::Deadline { failures, .. }
            if !failures.is_empty() =>
        {
            failures.iter().map(|failure| failure.message.as_str()).collect::<Vec<_>>().join("; ")
        }
        error => error.to_string().lines().next().unwrap_or_default().to_owned(),
    }
}

pub fn no_response(timeout: Duration) -> String {
    format!("no response within {}", human::duration(timeout))
}
