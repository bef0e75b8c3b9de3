//! The compact form of the sandboxes that run as the state wants, which are nearly all.
//!
//! What a worker knows about such a sandbox follows from its record, so the worker keeps only a pointer to that record, which it
//! shares with the state. It expands the entry again before a report or a change affects the sandbox.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::hash::{Hash, Hasher};

use sandkeeper_proto::summary::canonical_bytes;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{AgentSpec, Phase, Revision, Sandbox, SandboxId, State};

use super::Worker;
use super::activity::{SuspensionTerms, needs_probing, remove_and_shrink};
use crate::applier::reconcile::Actual;
use crate::applier::wire;

/// A sandbox that its agent runs as this version of its record says.
pub(super) struct Steady {
    sandbox: Sandbox,
    /// The digest of its egress plan. It is stored here because the plan depends on more than the record.
    egress_digest: u64,
}

impl Steady {
    fn lease_revision(&self) -> Revision {
        wire::lease(&self.sandbox).map_or(0, |lease| lease.revision)
    }

    /// Its part of the digest in its agent's summary.
    fn describe(&self, agent: &AgentSpec) -> v1::SteadySandbox {
        let sandbox = &self.sandbox;
        let SuspensionTerms { frozen, idle_timeout_millis } = SuspensionTerms::wanted(sandbox);
        let limits = agent.taken_by(sandbox.spec.template.resources);
        v1::SteadySandbox {
            sandbox_id: sandbox.id.to_string(),
            generation: sandbox.status.generation,
            endpoints: sandbox.status.endpoints.to_vec(),
            expire_time: sandbox.end_time().map(|time| time.0),
            lease: wire::lease(sandbox),
            frozen,
            idle_timeout_millis,
            keeps_probing: needs_probing(sandbox),
            egress_digest: self.egress_digest,
            cpu_millis: limits.cpu_millis,
            memory_bytes: limits.memory_bytes,
            reservation: wire::reservation(agent, sandbox, sandbox.status.generation),
        }
    }
}

// A set finds an entry by the id in its record, which saves a key of 24 bytes.
impl Borrow<SandboxId> for Steady {
    fn borrow(&self) -> &SandboxId {
        &self.sandbox.id
    }
}

impl Hash for Steady {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sandbox.id.hash(state);
    }
}

impl PartialEq for Steady {
    fn eq(&self, other: &Self) -> bool {
        self.sandbox.id == other.sandbox.id
    }
}

impl Eq for Steady {}

/// The steady sandboxes of one agent.
#[derive(Default)]
pub(super) struct SteadySet(HashSet<Steady>);

impl SteadySet {
    pub(super) fn new(sandboxes: Vec<Steady>) -> Self {
        Self(sandboxes.into_iter().collect())
    }

    /// In no particular order.
    pub(super) fn ids(&self) -> impl Iterator<Item = &SandboxId> {
        self.0.iter().map(|steady| &steady.sandbox.id)
    }

    pub(super) fn remove(&mut self, id: &SandboxId) {
        self.0.remove(id);
    }

    /// The digest in the summary of an agent that has exactly these steady sandboxes.
    pub(super) fn digest(&self, agent: &AgentSpec) -> blake3::Hash {
        blake3::hash(&canonical_bytes(self.0.iter().map(|steady| steady.describe(agent)).collect()))
    }
}

impl Worker {
    /// Predicts the agent's last report about a sandbox from the state. `None` unless it has run, and no change is unfinished.
    pub(super) fn expected(&self, state: &State, sandbox: &Sandbox) -> Option<Steady> {
        let status = &sandbox.status;
        let has_run =
            matches!(status.phase, Phase::Running | Phase::Lost) && !status.is_lost_while_starting();
        let is_only_here = status.held.len() == 1 && sandbox.holder() == Some(&self.session.spec.agent_id);
        let is_known =
            has_run && is_only_here && status.lease == status.wanted_lease() && !state.is_held_back(sandbox);
        is_known
            .then(|| Steady { sandbox: sandbox.clone(), egress_digest: self.wanted_egress(state, sandbox) })
    }

    /// Whether a sandbox is in compact form, and the state has nothing new about it.
    pub(super) fn is_still_steady(&self, state: &State, id: &SandboxId) -> bool {
        let Some(steady) = self.steady.0.get(id) else { return false };
        // The entry shares the record, so any change has made a copy.
        state.sandbox(id).is_some_and(|sandbox| {
            std::ptr::eq(&raw const **sandbox, &raw const *steady.sandbox)
                && sandbox.status.phase == Phase::Running
                && self.wanted_egress(state, sandbox) == steady.egress_digest
        })
    }

    /// Replaces what is known about a sandbox by its compact form, if [`Self::expand`] would restore all of it.
    pub(super) fn compact(&mut self, state: &State, sandbox: &Sandbox) {
        let id = &sandbox.id;
        let status = &sandbox.status;
        let Some(steady) = self.expected(state, sandbox) else { return };
        let settings = self.wanted_settings(sandbox, status.generation, steady.egress_digest);
        let Some(view) = &mut self.view else { return };
        let runs = matches!(
            view.actual.get(id),
            Some((generation, Actual::Running { endpoints, lease_revision }))
                if *generation == status.generation
                    && **endpoints == *status.endpoints
                    && *lease_revision == steady.lease_revision()
        );
        if !runs || view.sent.contains_key(id) || self.settings.get(id) != Some(&settings) {
            return;
        }
        let is_forgotten = self.activity.forget_if_plain(id, settings.suspension, settings.egress_digest);
        if !is_forgotten {
            return;
        }
        remove_and_shrink(&mut view.actual, id);
        remove_and_shrink(&mut self.settings, id);
        self.steady.0.insert(steady);
    }

    /// Restores what is known about a sandbox, if it is in compact form.
    pub(super) fn expand(&mut self, id: &SandboxId) {
        let Some(steady) = self.steady.0.take(id) else { return };
        let status = &steady.sandbox.status;
        let settings = self.wanted_settings(&steady.sandbox, status.generation, steady.egress_digest);
        let Some(view) = &mut self.view else { return };
        let runs =
            Actual::Running { endpoints: status.endpoints.to_vec(), lease_revision: steady.lease_revision() };
        view.actual.insert(id.clone(), (status.generation, runs));
        self.activity.set_plain(id, settings.suspension, settings.egress_digest);
        self.settings.insert(id.clone(), settings);
    }
}
