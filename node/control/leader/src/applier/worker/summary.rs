//! Asks for an inventory, in its short form if possible.
//!
//! The state tells what the agent should have. The agent sends a digest of its steady sandboxes, and reports of all others. If
//! the digest is the expected one, the worker knows exactly what an inventory would have listed, and so what is absent.
//! Otherwise it asks for the inventory.

use std::collections::BTreeSet;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{Phase, SandboxId, State};
use tracing::debug;

use super::Worker;
use super::steady::SteadySet;
use crate::sessions::Marked;

/// The most sandboxes that a request names. More reports would not fit into a summary.
const MAX_NAMED: usize = 500;

/// The expected content of an agent's summary.
pub(super) struct Expectation {
    steady: SteadySet,
    /// The sandboxes that must be reconciled even if it does. `None`: all.
    dirty: Option<BTreeSet<SandboxId>>,
}

impl Expectation {
    /// Keeps marks until the summary arrives. They are bounded by the agent's slots, because it releases none until then.
    pub(super) fn mark(&mut self, marked: Marked) {
        match &mut self.dirty {
            Some(dirty) if !marked.all => dirty.extend(marked.sandboxes),
            _ => self.dirty = None,
        }
    }
}

impl Worker {
    /// Asks for a summary, or for the inventory if a summary would save nothing.
    pub(super) fn ask_for_sandboxes(&mut self, state: &State) {
        if !self.session.summarizes {
            return self.ask_for_inventory();
        }
        let mut steady = Vec::new();
        let mut sandbox_ids = Vec::new();
        let mut dirty = BTreeSet::new();
        for (sandbox, _) in state.held_by(&self.session.spec.agent_id) {
            let expected = self.expected(state, sandbox);
            if expected.is_none() {
                sandbox_ids.push(sandbox.id.to_string());
            }
            if expected.is_none() || sandbox.status.phase != Phase::Running {
                dirty.insert(sandbox.id.clone());
            }
            steady.extend(expected);
        }
        if steady.is_empty() || sandbox_ids.len() > MAX_NAMED {
            return self.ask_for_inventory();
        }
        self.asked = self.send(Body::SummaryRequest(v1::SummaryRequest { sandbox_ids }));
        let expectation = Expectation { steady: SteadySet::new(steady), dirty: Some(dirty) };
        self.expectation = self.asked.map(|_| Box::new(expectation));
    }

    fn ask_for_inventory(&mut self) {
        self.asked = self.send(Body::InventoryRequest(v1::InventoryRequest {}));
    }

    pub(super) fn hear_summary(&mut self, summary: &v1::InventorySummary, replica: &Replica) {
        if self.is_stale(summary.processed_sequence) {
            return;
        }
        let Some(expectation) = self.expectation.take() else { return };
        let Expectation { mut steady, dirty } = *expectation;
        let listed: Vec<SandboxId> =
            summary.sandboxes.iter().filter_map(|report| report.sandbox_id.parse().ok()).collect();
        for id in &listed {
            steady.remove(id);
        }
        if steady.digest(&self.session.spec) != *summary.steady_digest {
            mark(Mark::InventoryDigestDiffered);
            debug!(agent = %self.session.spec.agent_id, "the summary differs from the state; asking for the inventory");
            return self.ask_for_inventory();
        }
        mark(Mark::InventoryUnchanged);
        self.begin_view(summary.processed_sequence, &summary.sandboxes, steady, replica);
        let Some(state) = self.own_state(replica) else { return };
        match dirty {
            Some(mut ids) => {
                ids.extend(listed);
                self.reconcile_in_bulk(&state, ids);
            }
            None => self.reconcile_all(&state),
        }
    }
}
