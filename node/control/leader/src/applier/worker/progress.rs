//! Progress reports about starting sandboxes. Kept for `explain`, and never replicated.

use std::collections::BTreeMap;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentId, SandboxId};

use crate::decider::LeaderKnowledge;

/// One agent's progress reports. Dropping this value discards them.
pub(super) struct Progress {
    knowledge: LeaderKnowledge,
    reported: BTreeMap<SandboxId, String>,
}

impl Progress {
    pub(super) fn new(knowledge: LeaderKnowledge) -> Self {
        Self { knowledge, reported: BTreeMap::new() }
    }

    /// Records what a starting sandbox waits for, if `agent` holds that sandbox.
    pub(super) fn hear(
        &mut self,
        agent: &AgentId,
        id: &SandboxId,
        report: &v1::SandboxReport,
        replica: &Replica,
    ) {
        let is_held =
            || replica.look(|view| view.state.sandbox(id).is_some_and(|found| found.holder() == Some(agent)));
        if report.state() == v1::SandboxState::Creating && !report.reason.is_empty() && is_held() {
            if self.reported.get(id) != Some(&report.reason) {
                self.reported.insert(id.clone(), report.reason.clone());
                self.knowledge.set_progress(id, Some(report.reason.clone()));
            }
        } else if self.reported.remove(id).is_some() {
            self.knowledge.set_progress(id, None);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.reported.keys().for_each(|id| self.knowledge.set_progress(id, None));
    }
}
