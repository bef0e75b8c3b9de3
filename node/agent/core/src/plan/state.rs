//! The planner's state: the fence, the table and the capacity.

use std::collections::BTreeMap;

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::ledger::Incarnation;
use sandkeeper_agent_base::table::Table;

use super::Action;

/// Everything that the planner may read.
#[derive(Clone, Debug)]
pub struct State {
    /// Whom the agent obeys.
    pub fence: Fence,
    /// Its sandboxes.
    pub table: Table,
    /// Its capacity.
    pub capacity: Capacity,
}

/// Whom the agent obeys: the newest session of the highest term.
#[derive(Clone, Debug)]
pub struct Fence {
    /// The agent's incarnation. Commands for another one are refused.
    pub incarnation: Incarnation,
    /// The cluster, once known. As in the ledger.
    pub cluster_id: Option<String>,
    /// The highest term seen. As in the ledger.
    pub term: u64,
    /// The session of the last command that was obeyed; 0: none. Session numbers only grow, so of two sessions in the
    /// same term the higher one is the newer.
    pub obeyed: u64,
    /// The sessions that are open.
    pub sessions: BTreeMap<u64, SessionFence>,
    /// Clusters that the agent has left, and the highest term seen there. As in the ledger.
    pub former: BTreeMap<String, u64>,
}

/// Which cluster a sandbox's label names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Our cluster, or one that the agent has left.
    Ours,
    /// None.
    Unlabelled,
    /// Another cluster.
    Other,
}

/// What is known about one open session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionFence {
    /// Its node belongs to our cluster.
    pub welcomed: bool,
    /// The sequence of the last processed command.
    pub processed: u64,
}

impl Fence {
    /// The session that reports go to, if it is open.
    pub fn leader(&self) -> Option<u64> {
        self.sessions.contains_key(&self.obeyed).then_some(self.obeyed)
    }

    /// The sequence of the last command that was processed in a session; 0 if it is closed.
    pub fn processed(&self, session: u64) -> u64 {
        self.sessions.get(&session).map_or(0, |fence| fence.processed)
    }

    /// The origin of a sandbox with this label.
    pub fn origin(&self, label: &str) -> Origin {
        if label.is_empty() {
            Origin::Unlabelled
        } else if self.cluster_id.as_deref() == Some(label) || self.former.contains_key(label) {
            Origin::Ours
        } else {
            Origin::Other
        }
    }

    fn rehome(&mut self, cluster_id: &str) {
        let term = self.former.remove(cluster_id).unwrap_or(0);
        if let Some(left) = self.cluster_id.replace(cluster_id.to_owned()) {
            self.former.insert(left, self.term);
        }
        self.term = term;
        self.obeyed = 0;
    }
}

impl State {
    /// Applies an action's state change, if it has one. The executor performs its side effects.
    pub fn apply(&mut self, action: &Action) {
        match action {
            Action::Track { session } => {
                self.fence.sessions.insert(*session, SessionFence::default());
            }
            Action::Forget { session } | Action::Close { session, .. } => {
                self.fence.sessions.remove(session);
            }
            Action::Welcomed { session } => {
                if let Some(fence) = self.fence.sessions.get_mut(session) {
                    fence.welcomed = true;
                }
            }
            Action::Processed { session, sequence } => {
                if let Some(fence) = self.fence.sessions.get_mut(session) {
                    fence.processed = *sequence;
                }
            }
            Action::Join { cluster_id } => self.fence.cluster_id = Some(cluster_id.clone()),
            Action::Rehome { cluster_id } => self.fence.rehome(cluster_id),
            Action::RaiseTerm { term } => self.fence.term = *term,
            Action::Obey { session } => self.fence.obeyed = *session,
            Action::Put(sandbox) => self.table.put((**sandbox).clone()),
            Action::Drop { sandbox_id } => self.table.remove(sandbox_id),
            Action::Create(_)
            | Action::GiveUp { .. }
            | Action::Probe { .. }
            | Action::End { .. }
            | Action::Remove { .. }
            | Action::Instruct { .. }
            | Action::SetFrozen { .. }
            | Action::SetEgress { .. }
            | Action::Resize(_)
            | Action::Save { .. }
            | Action::CountIdle { .. }
            | Action::Adopt { .. }
            | Action::Report { .. }
            | Action::Refuse(_)
            | Action::ApplyVolumePlan { .. }
            | Action::KeepLayer { .. }
            | Action::ApplyLayerPlan(_)
            | Action::Inventory { .. }
            | Action::Summary { .. } => {}
        }
    }
}
