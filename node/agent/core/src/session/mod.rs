//! Keeps a session with every control node. Sessions only carry messages, and the event loop interprets them.

mod connections;
mod directory;
mod stream;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
pub(crate) use connections::{Connections, STREAMS_PER_CONNECTION};
pub(crate) use directory::Directory;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use sandkeeper_agent_activity::Activity;
use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::lease::LeaseFlusher;
use sandkeeper_agent_base::ledger::Incarnation;
use sandkeeper_agent_base::spec::Overcommit;
use sandkeeper_agent_images::ImageList;
use sandkeeper_agent_network::{Networks, Refusals};
use sandkeeper_agent_runtimes::pressure::{Load, Resource};
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_agent_settings::AgentConfig;
use sandkeeper_proto::v1;
use sandkeeper_vocabulary::capabilities::{ACTIVITY, DEVICES};
use sandkeeper_volumes::Volumes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::stream::End;
use crate::mailbox::Message;
use crate::plan::State;
use crate::wire;

/// The initial and maximum reconnect backoff. A restarted node may become leader at once, and cannot start sandboxes
/// here until it is dialled.
const FIRST_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const LONGEST_RECONNECT_DELAY: Duration = Duration::from_secs(2);
/// The pause of an agent that a control node keeps rejecting.
const REJECTED_DELAY: Duration = Duration::from_secs(5);
/// So many rejections in a row are retried as fast as other failures, because a new certificate may be on its way.
const QUICK_RETRIES: u32 = 5;
/// How often to check for addresses without a session.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often to recheck an address whose node has a session through another address.
const SAME_NODE_DELAY: Duration = Duration::from_secs(1);
/// A session that lasts this long resets the backoff. A node that accepts agents and drops them at once needs backoff
/// as much as an unreachable one.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The agent's status, which the event loop updates and sessions report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AgentStatus {
    /// The cluster, once known.
    pub(crate) cluster_id: String,
    /// The highest term seen.
    pub(crate) term: u64,
    /// The resources that its sandboxes use.
    pub(crate) used: Capacity,
    /// Some sandboxes have a lease, which heartbeats extend.
    pub(crate) leased: bool,
    /// Of what its sandboxes reserve less than their limits.
    pub(crate) overcommit: Overcommit,
}

impl AgentStatus {
    pub(crate) fn new(state: &State) -> Self {
        Self {
            cluster_id: state.fence.cluster_id.clone().unwrap_or_default(),
            term: state.fence.term,
            used: state.table.used(),
            leased: state.table.is_leased(),
            overcommit: state.table.overcommit(),
        }
    }
}

/// What all sessions of one agent share.
#[derive(Debug)]
pub(crate) struct Sessions {
    hello: v1::Hello,
    heartbeat_interval: Duration,
    agent_status: watch::Receiver<AgentStatus>,
    /// The names of the resources that the agent is short of.
    pub(crate) pressure: watch::Sender<BTreeSet<&'static str>>,
    /// The real use of an overcommitted agent.
    pub(crate) load: watch::Sender<Load>,
    mailbox: mpsc::Sender<Message>,
    connections: Arc<Connections>,
    directory: Directory,
    lease: Option<Arc<LeaseFlusher>>,
    images: Option<watch::Receiver<Arc<ImageList>>>,
    volume_status: Option<watch::Receiver<v1::VolumeStatus>>,
    devices: Option<watch::Receiver<v1::OfferedDevices>>,
    refusals: Refusals,
    /// Simulated sandboxes have no commands or files.
    runs_tasks: bool,
    /// The number of the last session. Numbers increase across all nodes, so a node's newest session has the highest
    /// number, even if two addresses lead to it.
    last: AtomicU64,
    nodes: Mutex<Nodes>,
}

/// Maps addresses to nodes. Several addresses may lead to one node, which keeps only the newest session.
#[derive(Debug, Default)]
struct Nodes {
    /// The newest session of each node, by node name.
    sessions: HashMap<String, u64>,
    /// The node that was last found at an address.
    names: HashMap<SocketAddr, String>,
}

impl Sessions {
    pub(crate) fn new(
        config: &AgentConfig,
        incarnation: &Incarnation,
        agent_status: watch::Receiver<AgentStatus>,
        mailbox: mpsc::Sender<Message>,
        connections: Arc<Connections>,
        directory: Directory,
        runtime: &dyn Runtime,
    ) -> Self {
        let volumes = runtime.volumes().manager();
        let disk_bytes = volumes.map_or(0, Volumes::capacity);
        let declared = wire::capabilities(&config.runtime, volumes.is_some());
        let mut capabilities = wire::with_suspension(declared, runtime.can_freeze());
        capabilities.features.extend(runtime.features());
        capabilities.features.extend(wire::machine_features(config));
        capabilities.features.extend(Activity::new(config, runtime).map(|_| ACTIVITY.to_owned()));
        let devices = runtime.devices();
        capabilities.features.extend(devices.is_some().then(|| DEVICES.to_owned()));
        // This is the part that all sessions share. `Self::hello` adds what changes.
        let hello = v1::Hello {
            agent_id: config.agent_id.clone(),
            incarnation: Some(wire::incarnation(incarnation)),
            capacity: Some(v1::Capacity { disk_bytes, ..wire::capacity(config.capacity) }),
            labels: config.labels.clone(),
            pool: config.pool.clone(),
            runtime: config.runtime.name().to_owned(),
            version: sandkeeper_proto::PRODUCT_VERSION.to_owned(),
            host: config.host.clone(),
            networks: config.runtime.networks().into_iter().map(|mode| wire::network(mode).into()).collect(),
            port_range: Some(v1::PortRange {
                first: (*config.port_range.start()).into(),
                last: (*config.port_range.end()).into(),
            }),
            capabilities: Some(capabilities),
            host_dirs: wire::host_dirs(&runtime.host_dirs()),
            process_id: uuid::Uuid::new_v4().to_string(),
            summarizes: true,
            ..v1::Hello::default()
        };
        Self {
            hello,
            heartbeat_interval: config.heartbeat_interval,
            agent_status,
            pressure: watch::Sender::default(),
            load: watch::Sender::default(),
            mailbox,
            connections,
            directory,
            lease: runtime.lease(),
            images: runtime.images().map(|images| images.list()),
            volume_status: volumes.map(Volumes::status),
            devices,
            refusals: runtime.networks().map_or_default(Networks::refusals),
            runs_tasks: runtime.guards().is_some(),
            last: AtomicU64::new(0),
            nodes: Mutex::default(),
        }
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock()
    }

    /// Whether the node at this address has a session through another one. Call it only while this address has none.
    fn has_session_elsewhere(&self, address: SocketAddr) -> bool {
        let nodes = self.nodes();
        nodes.names.get(&address).is_some_and(|node| nodes.sessions.contains_key(node))
    }

    fn hello(&self, session: u64) -> v1::Hello {
        let agent_status = self.agent_status.borrow();
        v1::Hello {
            session,
            cluster_id: agent_status.cluster_id.clone(),
            term: agent_status.term,
            devices: self.offered_devices(),
            ..self.hello.clone()
        }
    }

    /// The resources that keep new work away. Overcommitted memory does so before it is short.
    fn reported_pressure(&self) -> Vec<String> {
        let mut names = self.pressure.borrow().clone();
        names.extend(self.load.borrow().is_memory_full.then(|| Resource::Memory.name()));
        names.into_iter().map(str::to_owned).collect()
    }

    fn offered_devices(&self) -> Option<v1::OfferedDevices> {
        self.devices.as_ref().map(|devices| devices.borrow().clone())
    }
}

/// Keeps a session with every address of the directory, until `token` is cancelled; then ends them all.
pub(crate) async fn keep(sessions: Arc<Sessions>, token: CancellationToken) {
    let mut addresses = sessions.directory.subscribe();
    let mut running = JoinSet::new();
    let mut tasks: BTreeMap<SocketAddr, tokio::task::AbortHandle> = BTreeMap::new();
    while !token.is_cancelled() {
        tasks.retain(|_, task| !task.is_finished());
        let wanted = addresses.borrow_and_update().clone();
        for address in wanted {
            tasks
                .entry(address)
                .or_insert_with(|| running.spawn(keep_one(Arc::clone(&sessions), address, token.clone())));
        }
        tokio::select! {
            () = token.cancelled() => {}
            changed = addresses.changed() => {
                if changed.is_err() {
                    token.cancelled().await;
                }
            }
            Some(ended) = running.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "a session task failed");
                }
            }
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
    while running.join_next().await.is_some() {}
}

/// Keeps a session with one address, as long as the directory has it.
async fn keep_one(sessions: Arc<Sessions>, address: SocketAddr, token: CancellationToken) {
    let pauses = || {
        ExponentialBuilder::default()
            .with_jitter()
            .with_min_delay(FIRST_RECONNECT_DELAY)
            .with_max_delay(LONGEST_RECONNECT_DELAY)
            .without_max_times()
            .build()
    };
    let mut backoff = pauses();
    let mut failures = 0u32;
    // The cause of the last rejection, and the number of rejections since the last session.
    let mut rejection = String::new();
    let mut rejections = 0u32;
    while !token.is_cancelled() && sessions.directory.has(address) {
        if sessions.has_session_elsewhere(address) {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(SAME_NODE_DELAY) => continue,
            }
        }
        let number = sessions.last.fetch_add(1, Ordering::Relaxed) + 1;
        let begun = Instant::now();
        let end = stream::run(&sessions, address, number, &token).await;
        sessions.directory.forget(number);
        {
            let mut nodes = sessions.nodes();
            nodes.sessions.retain(|_, session| *session != number);
            if !matches!(end, End::Superseded) {
                // Another node may be there next time.
                nodes.names.remove(&address);
            }
        }
        if begun.elapsed() >= STABLE_AFTER && !matches!(end, End::NotReached(_)) {
            backoff = pauses();
        }
        if !matches!(end, End::Rejected { .. } | End::NotReached(_)) {
            rejection = String::new();
            rejections = 0;
        }
        let mut next_pause =
            || backoff.next().unwrap_or(LONGEST_RECONNECT_DELAY).min(LONGEST_RECONNECT_DELAY);
        let pause = match end {
            End::Cancelled => return,
            End::NotReached(error) => {
                failures += 1;
                if failures == 1 {
                    tracing::warn!(server = %address, error, "cannot reach control node; retrying");
                }
                next_pause()
            }
            End::Rejected { message, error } => {
                if error != rejection {
                    tracing::error!(server = %address, error, "{message}");
                }
                rejection = error;
                rejections = rejections.saturating_add(1);
                if rejections > QUICK_RETRIES { jittered(REJECTED_DELAY) } else { next_pause() }
            }
            End::Lost(error) => {
                tracing::warn!(server = %address, session = number, error, "session lost");
                failures = 0;
                next_pause()
            }
            End::Goodbye { reason, retry_after } => {
                tracing::info!(server = %address, session = number, reason, "the control node closed the session");
                failures = 0;
                jittered(retry_after.max(next_pause()))
            }
            End::Superseded => {
                tracing::info!(server = %address, session = number, "the control node has a newer session through another address");
                SAME_NODE_DELAY
            }
        };
        sessions.directory.look_up_now();
        tokio::select! {
            () = token.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
    sessions.nodes().names.remove(&address);
}

/// A requested delay plus up to 100% jitter. A node disconnects all agents at once, and they must not reconnect at
/// once.
fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(1.0..2.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnect_delays_are_jittered() {
        let second = Duration::from_secs(1);
        let pauses: BTreeSet<_> = (0..1_000).map(|_| jittered(second).as_millis() / 100).collect();
        assert!(pauses.iter().eq((10..20).collect::<Vec<_>>().iter()), "{pauses:?}");
    }
}
