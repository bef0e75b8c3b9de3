//! The handles that every agent session needs.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_control_consensus::clock::Clocks;
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_control_leader::applier::{VolumeStores, WorkerContext};
use sandkeeper_control_leader::commands::Commands;
use sandkeeper_control_leader::decider::LeaderKnowledge;
use sandkeeper_control_leader::secrets::Secrets;
use sandkeeper_control_leader::sessions::{Sessions, Turns};
use sandkeeper_control_metrics::Metrics;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::prefetch::TemplateImages;

/// The agent service, with everything that its sessions need from this node. Cheap to clone.
#[derive(Clone)]
pub struct AgentGate {
    /// The sessions of this node.
    pub sessions: Sessions,
    /// Submits registrations and reports.
    pub commands: Commands,
    /// The term in which this node leads, once it has applied an entry of it.
    pub leads: watch::Receiver<Option<LeaderTerm>>,
    /// What this node has applied.
    pub replica: Replica,
    /// The API addresses of all control nodes.
    pub members: watch::Receiver<Vec<String>>,
    /// The images that agents should fetch ahead.
    pub template_images: watch::Receiver<TemplateImages>,
    /// What placement may use beyond the state.
    pub knowledge: LeaderKnowledge,
    /// Counts calls to agents.
    pub metrics: Arc<Metrics>,
    /// The name of this node.
    pub node: String,
    /// How long an agent may be silent before it is lost.
    pub lost_after: Duration,
    /// The clock of each term.
    pub clocks: Clocks,
    /// How long an orphan may stay on an agent.
    pub orphan_grace: Duration,
    /// How often agents checkpoint attached volumes.
    pub checkpoint_interval: Duration,
    /// Limits how many agents register at once.
    pub turns: Turns,
    /// Decrypts secrets for agents.
    pub secrets: Secrets,
    /// Checks the checkpoints that agents report.
    pub stores: VolumeStores,
    /// Ends all sessions.
    pub stop: CancellationToken,
    /// Owns the sessions' tasks.
    pub tasks: TaskTracker,
}

impl AgentGate {
    /// The context of the applier's workers in `term`.
    pub(super) fn worker_context(&self, term: u64) -> WorkerContext {
        WorkerContext {
            commands: self.commands.clone(),
            metrics: Arc::clone(&self.metrics),
            clock: self.clocks.of(term, self.replica.look(|view| view.state.last_time())),
            knowledge: self.knowledge.clone(),
            turns: self.turns.clone(),
            secrets: self.secrets.clone(),
            stores: self.stores.clone(),
            copies: self.sessions.copies.clone(),
            unsent: self.sessions.unsent.clone(),
            lost_after: self.lost_after,
            orphan_grace: self.orphan_grace,
            checkpoint_interval: self.checkpoint_interval,
        }
    }
}
