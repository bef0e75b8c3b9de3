//! Waits until a cluster is ready, and reports what is still missing.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use futures::future::join_all;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_transport::http::get_status;
use tokio::time::{sleep, timeout};

/// The interval between probes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for each probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader may take to raise the cluster version of a directory from an earlier release.
const UPGRADE_DEADLINE: Duration = Duration::from_secs(10);

/// A node to probe.
#[derive(Clone, Debug)]
pub struct NodeProbe {
    /// Its name.
    pub name: String,
    /// A client that calls only this node.
    pub client: Client,
    /// The address of its health checks.
    pub http: SocketAddr,
}

impl NodeProbe {
    /// The node's status, or why there is none.
    pub async fn status(&self) -> anyhow::Result<v1::GetStatusResponse> {
        let name = &self.name;
        let status = self.client.with_deadline(PROBE_TIMEOUT).status().await;
        let status = status.map_err(|_| anyhow!("{name} is not responding yet"))?;
        match status.header.as_ref().map_or("", |header| &header.node) {
            responder if responder == name => Ok(status),
            responder => Err(anyhow!("another node, {responder}, responds on the port of {name}")),
        }
    }
}

/// What a ready node must report.
#[derive(Clone, Copy, Debug)]
pub struct Expected {
    /// The number of members.
    pub nodes: usize,
    /// The number of connected agents.
    pub agents: usize,
    /// The number of slots in the replicated state.
    pub slots: u64,
}

/// Waits until every node reports what is expected, and passes what is missing to `progress` meanwhile.
pub async fn until_ready(nodes: &[NodeProbe], expected: Expected, mut progress: impl FnMut(&str)) {
    loop {
        let probes = join_all(nodes.iter().map(|node| missing(node, expected))).await;
        let missing: Vec<_> = probes.into_iter().flatten().collect();
        if missing.is_empty() {
            return;
        }
        progress(&missing.join("; "));
        sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a call while the cluster version is too low for it.
pub async fn once_upgraded<T, F: Future<Output = Result<T, CliError>>>(
    call: impl Fn() -> F,
) -> Result<T, CliError> {
    let began = Instant::now();
    loop {
        match call().await {
            Err(CliError::Client(error))
                if error.code() == Some(Code::FailedPrecondition) && began.elapsed() < UPGRADE_DEADLINE => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What a node still lacks, or `None` if it is ready.
async fn missing(node: &NodeProbe, expected: Expected) -> Option<String> {
    let name = &node.name;
    let client = node.client.with_deadline(PROBE_TIMEOUT);
    let status = match node.status().await {
        Ok(status) => status,
        Err(why) => return Some(why.to_string()),
    };
    if status.members.len() < expected.nodes {
        return Some(format!("{name} sees {} of {} nodes", status.members.len(), expected.nodes));
    }
    if status.leader.is_empty() {
        return Some(format!("{name} has no leader yet"));
    }
    if status.agents_connected < expected.agents as u64 {
        return Some(format!("{name} has {} of {} agents", status.agents_connected, expected.agents));
    }
    let read = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
    let slots = match client.capacity(read).await {
        Ok(capacity) => capacity.total.unwrap_or_default().slots,
        Err(error) => return Some(format!("{name}: {error}")),
    };
    if slots < expected.slots {
        return Some(format!("{name} sees {slots} of {} slots", expected.slots));
    }
    match timeout(PROBE_TIMEOUT, get_status(node.http, "/readyz")).await {
        Ok(Ok(200)) => None,
        _ => Some(format!("{name} is not ready according to /readyz")),
    }
}
