//! One member of the Raft group: openraft, the state machine, the connections to peers, and the tasks around them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::{Raft, SnapshotPolicy};
use sandkeeper_async::try_blocking;
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::log::LogStore;
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotStore};
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_control_log::storage::{StorageError, describe};
use sandkeeper_control_settings::Config;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::history::{OtherNodes, Progress, RetentionTask};
use super::leadership::{self, LeaderChanges, LeaderTerm, metrics};
use super::local_node::LocalNode;
use super::network::PeerNetwork;
use super::peers::Peers;
use super::reads::{ReadError, ReadIndexes};
use super::replay::replay;
use super::snapshots::SnapshotState;
use super::state_machine::{OpenedMachine, StateMachine};
use crate::history::index::{self, SubjectIndex};
use crate::history::{Elsewhere, History, Recorder};
use crate::replica::{Replica, View};
use crate::security::{NodeSecurity, SecurityError};

mod confirm;
pub(super) mod copy_check;
mod dead_leader;
mod delays;
pub(super) mod describe;
mod elections;
mod hand_over;
mod heartbeats;
mod hung_disk;
pub(super) mod joining;
pub(super) mod lookup;
mod lost_commits;
mod member_health;
pub(super) mod membership;
pub(super) mod participation;
mod proposal;
pub(super) mod removal;
mod serve_history;
mod snapshot_trigger;
mod status;
mod transfer_target;

pub use member_health::MemberHealth;
pub use proposal::{Proposal, ProposeError};
pub use status::{MemberStatus, NodeStatus, Role};

/// Entries in one append, at most. The log's reader bounds the bytes, which is what matters.
const MAX_APPEND_ENTRIES: u64 = 4096;
/// For the small calls that begin a snapshot transfer; the transfer itself has limits of its own.
const SNAPSHOT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long closing the log may take beyond the deadline of a shutdown: some fsyncs.
const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The exponential backoff for an unreachable peer.
const PEER_BACKOFF: &str = "50ms 100ms ...1s";
/// A leader without a quorum stays silent for this many election timeouts, so that nodes that hear it but cannot reach
/// it can elect another. openraft requires at least two.
const QUORUM_LOSS_ELECTIONS: u64 = 2;

/// What a node has on its disk.
pub struct Disk {
    /// Its identity.
    pub identity: NodeIdentity,
    /// Its log.
    pub log: LogStore,
    /// Its snapshots.
    pub snapshots: SnapshotStore,
    /// Its disk space.
    pub space: DiskSpace,
    /// Its security mode and certificates.
    pub security: NodeSecurity,
}

/// Why a node could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The timer settings are invalid.
    #[error("invalid Raft timers: {0}")]
    Config(String),
    /// What is on the disk can't be used.
    #[error("cannot read this node's state")]
    State(#[source] io::Error),
    /// The state is secured, but the node has no certificates.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// openraft did not start.
    #[error("Raft did not start: {0}")]
    Raft(String),
}

/// A handle to the Raft group's member in this process. Cloning is cheap.
#[derive(Clone)]
pub struct RaftNode {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) local: Arc<LocalNode>,
    pub(super) raft: Raft<TypeConfig, StateMachine>,
    pub(super) peers: Arc<Peers>,
    pub(super) replica: Replica,
    pub(super) history: History,
    index: SubjectIndex,
    others: Arc<OtherNodes>,
    progress: Arc<Progress>,
    pub(super) reads: ReadIndexes,
    pub(super) store: SnapshotStore,
    pub(super) snapshots: SnapshotState,
    /// One change of the membership at a time.
    pub(super) membership: Mutex<()>,
    /// Notified when an incoming append stream ends, which may mean that the sender has exited.
    pub(super) appends_ended: Arc<Notify>,
    pub(super) transfer_target: transfer_target::TransferTarget,
    pub(super) cancel: CancellationToken,
    pub(super) tasks: TaskTracker,
    pub(super) log: LogStore,
    pub(super) space: DiskSpace,
    security: NodeSecurity,
    leadership: watch::Receiver<Option<LeaderTerm>>,
    leader_changes: LeaderChanges,
    participation: watch::Sender<participation::Participation>,
    copy_check: copy_check::Verdict,
    delays: delays::Delays,
    /// Whether a node without a cluster has asked who this one is, which shows that its `--join` leads here.
    pub(super) looked_up: AtomicBool,
    #[cfg(test)]
    pub(super) tamper: parking_lot::Mutex<Option<serve_history::Tamper>>,
}

impl RaftNode {
    /// Starts the node: reads its newest snapshot, applies the committed log, and takes part in elections if it is a
    /// member. A new node waits to be initialized or added (see [`super::bootstrap`]).
    ///
    /// # Errors
    /// If its disk is unreadable or its data is invalid.
    #[inline(never)]
    pub fn start(config: &Config, disk: Disk) -> BoxFuture<'_, Result<Self, StartError>> {
        // Boxed, so that it is compiled in this crate, at this crate's level of optimization.
        Box::pin(Self::open(config, disk))
    }

    async fn open(config: &Config, disk: Disk) -> Result<Self, StartError> {
        let member = Member {
            name: config.name.clone(),
            peer_address: config.advertise_peer.clone(),
            api_address: config.advertise_api.clone(),
        };
        let Disk { identity, log, snapshots: store, space, security } = disk;
        let expect = config.bootstrap_expect.unwrap_or(0) as u64;
        let mut local = LocalNode::new(identity.node_id, member, expect, identity.cluster_id.clone());
        local.non_voter = config.non_voter;
        let local = Arc::new(local.up_to_version(config.max_cluster_version));
        let peers = Arc::new(Peers::new(Arc::clone(&local)).with_dialer(security.dialer()));
        let raft_config = raft_config(config)?;

        let for_machine = Arc::clone(&local);
        let for_store = store.clone();
        let reader = log.reader();
        let index_directory = config.data_dir.join("index");
        let opened = try_blocking(move || {
            let index = SubjectIndex::open(&index_directory)?;
            Ok((StateMachine::open(for_machine, for_store, reader)?, index))
        });
        let opened = opened.await.map_err(io::Error::other).flatten().map_err(StartError::State)?;
        let (OpenedMachine { machine, replica, recorder, snapshots }, index) = opened;
        let machine = replay(machine, &log).await.map_err(StartError::State)?;
        // The state decides whether the cluster is secured, so this follows the replay and precedes any connection.
        security.attach(&replica).await?;
        let others = Arc::new(OtherNodes::new(Arc::clone(&peers), replica.clone(), log.reader()));
        let history = History::new(recorder.clone(), replica.clone(), Arc::new(log.reader()))
            .with_elsewhere(Arc::clone(&others) as Arc<dyn Elsewhere>);
        let network = PeerNetwork::new(Arc::clone(&peers));
        let raft = Raft::new(local.node_id, Arc::new(raft_config), network, log.clone(), machine)
            .await
            .map_err(|fatal| StartError::Raft(fatal.to_string()))?;

        let cancel = CancellationToken::new();
        let tasks = TaskTracker::new();
        let leader_changes = LeaderChanges::default();
        let reads =
            ReadIndexes::start(&raft, &peers, leader_changes.clone(), replica.clone(), &tasks, &cancel);
        let (leads, leadership) = watch::channel(None);
        let inner = Inner {
            local,
            raft,
            peers,
            replica,
            history,
            index,
            others,
            progress: Arc::default(),
            reads,
            store,
            snapshots,
            membership: Mutex::default(),
            appends_ended: Arc::default(),
            cancel,
            tasks,
            log,
            space,
            security,
            leadership,
            leader_changes,
            transfer_target: transfer_target::TransferTarget::new(config.election),
            participation: watch::Sender::default(),
            copy_check: watch::Sender::default(),
            delays: delays::Delays::new(config.election, heartbeats::timeout(config)),
            looked_up: AtomicBool::new(false),
            #[cfg(test)]
            tamper: parking_lot::Mutex::default(),
        };
        let node = Self { inner: Arc::new(inner) };
        node.start_tasks(leads, config, identity);
        node.start_retention(recorder, config);
        Ok(node)
    }

    fn start_tasks(&self, leads: watch::Sender<Option<LeaderTerm>>, config: &Config, identity: NodeIdentity) {
        let Inner { raft, replica, cancel, tasks, local, snapshots, space, .. } = &*self.inner;
        let fatal = &local.fatal;
        let changes = self.inner.leader_changes.clone();
        let follow = leadership::follow(raft.clone(), replica.clone(), leads, changes, cancel.clone());
        let stopped = raft.clone();
        let reported = fatal.clone();
        let cancelled = cancel.clone();
        tasks.spawn(fatal.essential("the leadership watch", async move {
            follow.await;
            match metrics(&stopped).running_state {
                Ok(()) | Err(openraft::errors::Fatal::Stopped) if cancelled.is_cancelled() => {}
                Err(error) => reported.report(format!("Raft stopped: {error}")),
                // A panic closes openraft's channels without updating its metrics.
                Ok(()) => reported.report("Raft stopped unexpectedly; see the panic in the log".to_owned()),
            }
        }));
        let trigger = snapshot_trigger::run(
            raft.clone(),
            snapshots.clone(),
            space.clone(),
            config.snapshot_log_bytes,
            cancel.clone(),
        );
        tasks.spawn(fatal.essential("the snapshot trigger", trigger));
        self.spawn("the copy check", copy_check::run(self.clone(), config.join.clone()));
        self.spawn("the join watch", participation::watch(self.clone()));
        self.spawn("the removal watch", removal::watch(self.clone()));
        self.spawn("the delay survey", delays::survey(self.clone()));
        self.spawn("the stalled disk watch", hung_disk::watch(self.clone()));
        self.spawn("the election timer", elections::run(self.clone(), config.election));
        self.spawn("the heartbeat timer", heartbeats::run(raft.clone(), config.heartbeat));
        let secure = self.security().clone().run(replica.clone());
        let reported = fatal.clone();
        self.spawn("the security task", async move { reported.report(secure.await.to_string()) });
        if identity.cluster_id.is_none() {
            let keep = keep_cluster_id(replica.clone(), identity, config.data_dir.clone());
            let node = self.clone();
            self.spawn("the identity writer", async move {
                if let Err(fault) = keep.await {
                    node.report_fault(&fault);
                }
            });
        }
    }

    /// Runs an essential task until it ends or the node stops.
    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let Inner { cancel, tasks, local, .. } = &*self.inner;
        tasks.spawn(local.fatal.essential(name, cancel.clone().run_until_cancelled_owned(task)));
    }

    /// Starts the task that enforces history retention.
    fn start_retention(&self, recorder: Recorder, config: &Config) {
        let Inner { raft, log, history, snapshots, others, progress, cancel, tasks, local, space, .. } =
            &*self.inner;
        let retention = RetentionTask {
            log: log.clone(),
            history: history.clone(),
            recorder,
            snapshots: snapshots.clone(),
            others: Arc::clone(others),
            raft: raft.clone(),
            retain_entries: config.history_retain_entries,
            retain_bytes: config.history_retain_bytes,
            space: space.clone(),
            progress: Arc::clone(progress),
        };
        let cancel = cancel.clone();
        let fatal = local.fatal.clone();
        tasks.spawn(local.fatal.essential("the history retention", async move {
            if let Err(fault) = retention.run(cancel).await {
                fatal.report(describe(&fault));
            }
        }));
    }

    /// This node's identity.
    pub fn local(&self) -> &Arc<LocalNode> {
        &self.inner.local
    }

    /// Its newest snapshot, if it has made or received one.
    pub fn newest_snapshot(&self) -> Option<SnapshotFile> {
        self.inner.snapshots.newest().map(|snapshot| snapshot.snapshot)
    }

    /// What it has applied.
    pub fn replica(&self) -> &Replica {
        &self.inner.replica
    }

    /// Every event that it still has.
    pub fn history(&self) -> &History {
        &self.inner.history
    }

    /// The history's index by subject.
    pub fn index(&self) -> &SubjectIndex {
        &self.inner.index
    }

    /// The other members, as sources of history.
    pub fn others(&self) -> &Arc<OtherNodes> {
        &self.inner.others
    }

    /// Builds the history index until the node stops. Runs on the caller's runtime.
    pub async fn keep_index(self) {
        let build = index::run(self.inner.history.clone(), self.inner.index.clone());
        if let Some(Err(fault)) = self.inner.cancel.run_until_cancelled(build).await {
            self.report_fault(&fault);
        }
    }

    /// Its disk space.
    pub fn disk_space(&self) -> &DiskSpace {
        &self.inner.space
    }

    /// Its security mode and certificates.
    pub fn security(&self) -> &NodeSecurity {
        &self.inner.security
    }

    /// Connections to the other nodes.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.inner.peers
    }

    /// Keeps this node from changing the membership until the guard is dropped.
    pub async fn freeze_membership(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.inner.membership.lock().await
    }

    /// The leader that this node knows of. It may be out of date.
    pub fn leader(&self) -> Option<(NodeId, Member)> {
        leadership::known_leader(&self.inner.raft)
    }

    /// The id of [`Self::leader`].
    pub fn leader_id(&self) -> Option<NodeId> {
        leadership::with_known_leader(&self.inner.raft, |id, _| id)
    }

    /// Returns when the known leader differs from `known`. Never returns once Raft has stopped.
    pub async fn other_leader_than(&self, known: Option<NodeId>) {
        self.inner.leader_changes.other_than(&self.inner.raft, known).await;
    }

    /// Waits for a leader of a later term than `known`. Returns its term, and whether it is this node. For `None` it
    /// returns at once, with term 0 if no leader is known.
    pub async fn leader_after(&self, known: Option<u64>) -> (u64, bool) {
        let leader = self.inner.leader_changes.after(&self.inner.raft, known).await;
        (leader.term, leader.is_this_node)
    }

    /// The term in which this node leads. It is set once an entry of that term is applied, so the state contains
    /// everything that earlier leaders acknowledged.
    pub fn leadership(&self) -> watch::Receiver<Option<LeaderTerm>> {
        self.inner.leadership.clone()
    }

    /// A view of the state that contains everything that was acknowledged, anywhere, before this call. Works on every
    /// replica. It confirms the leader with a quorum; concurrent calls share that.
    ///
    /// # Errors
    /// If no leader confirms, or this replica does not catch up, by `deadline`.
    pub async fn read_index(&self, deadline: Instant) -> Result<Arc<View>, ReadError> {
        tokio::select! {
            biased;
            why = self.until_outside() => Err(ReadError::NoLeader(why.to_owned())),
            view = self.inner.reads.linearizable(deadline) => view,
        }
    }

    /// Resolves with the reason when this node has failed and must stop.
    pub async fn fatal(&self) -> String {
        self.inner.local.fatal.reason().await
    }

    /// Reports a disk fault that openraft does not see.
    pub(super) fn report_fault(&self, fault: &StorageError) {
        self.inner.local.fatal.report(describe(fault));
    }

    /// Reports that this node's state has diverged from the other nodes.
    pub(crate) fn report_divergence(&self, message: String) {
        self.inner.local.fatal.report(message);
    }

    /// Stops at once without notifying peers, and releases the disk.
    #[cfg(test)]
    pub(crate) async fn crash(&self) {
        self.inner.cancel.cancel();
        self.inner.raft.shutdown().await.expect("joining a task");
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.log.shutdown().await.expect("the log closes");
    }

    /// Stops: Raft, then the log. Returns by `deadline`, roughly. A leader hands over first: [`Self::hand_over`].
    ///
    /// # Errors
    /// If the log could not be closed cleanly. Nothing acknowledged is lost by that.
    pub async fn shutdown(&self, deadline: Instant) -> Result<(), StorageError> {
        self.inner.cancel.cancel();
        if timeout_at(deadline, self.inner.raft.shutdown()).await.is_err() {
            tracing::warn!("Raft did not stop in time");
        }
        self.inner.tasks.close();
        if timeout_at(deadline, self.inner.tasks.wait()).await.is_err() {
            tracing::warn!("some tasks did not stop in time");
        }
        // A hung disk blocks the log's writer, so bound the wait.
        let closing = deadline.max(Instant::now() + LOG_CLOSE_TIMEOUT);
        timeout_at(closing, self.inner.log.shutdown()).await.unwrap_or_else(|_| {
            tracing::warn!("the log did not close in time; its disk may be stalled");
            Ok(())
        })
    }
}

/// Waits until the state has the cluster id, and saves it in the node's identity.
async fn keep_cluster_id(
    replica: Replica,
    mut identity: NodeIdentity,
    data_dir: PathBuf,
) -> Result<(), StorageError> {
    let mut views = replica.subscribe();
    let id = match views.wait_for(|view| view.state.cluster().is_some()).await {
        Ok(view) => view.state.cluster().map(|cluster| cluster.id.to_string()),
        // The state machine has stopped. The reason is reported elsewhere.
        Err(_) => return Ok(()),
    };
    identity.cluster_id = id;
    let saved = try_blocking(move || identity.save(&data_dir)).await;
    saved.unwrap_or(Ok(()))
}

fn raft_config(config: &Config) -> Result<openraft::Config, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    // How long a follower promises the leader not to elect another. The minimum is the timeout of a vote.
    let election_timeout_max = millis(config.election) + 1;
    openraft::Config {
        cluster_name: "sandkeeper".to_owned(),
        // See heartbeats.rs.
        heartbeat_interval: millis(heartbeats::timeout(config)),
        election_timeout_min: millis(config.election),
        election_timeout_max,
        install_snapshot_timeout: millis(SNAPSHOT_CALL_TIMEOUT),
        max_payload_entries: MAX_APPEND_ENTRIES,
        // By bytes: see snapshot_trigger.rs.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.catch_up_entries.min(config.history_retain_entries),
        // See elections.rs.
        enable_elect: false,
        quorum_loss_probe_interval: Some(QUORUM_LOSS_ELECTIONS * election_timeout_max),
        // A leader that restarted must be elected again: its state may be behind what it acknowledged, and a second
        // decider would decide in the same term.
        enable_leader_restore: Some(false),
        // A follower that has lost acknowledged entries endangers them until it has them again. Without this, the leader would
        // never send them, and would count them as stored.
        allow_log_reversion: Some(true),
        backoff: Some(PEER_BACKOFF.to_owned()),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| StartError::Config(error.to_string()))
}
