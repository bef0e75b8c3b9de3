//! The drains of agents.
//!
//! Architecture invariant: a drain is a separate record, not a field of its agent. Histories and snapshots without
//! drains are byte-identical to those of versions that had none.

use serde::{Deserialize, Serialize};

use crate::encoding::digest_of;
use crate::spec::FailurePolicy;
use crate::state::{AgentStatus, Phase, Sandbox, State, Suspension, Volume};
use crate::values::ids::{AgentId, Digest, Timestamp};

/// The drain of an agent. It gets no new sandboxes. Those with AUTO_RECREATE, volumes or `keep_files` move as soon as other agents have
/// capacity; the rest are waited for, or terminated at the deadline. The drain lasts until an uncordon or removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// When the drain started.
    pub since: Timestamp,
    /// The deadline. None: no deadline.
    pub deadline: Option<Timestamp>,
    /// Stop the sandboxes that remain at the deadline. Otherwise they keep running.
    pub terminate: bool,
}

/// How a sandbox leaves a draining agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leave {
    /// Its next generation goes to another agent.
    Move,
    /// The drain waits for the sandbox. At the deadline the sandbox is terminated, or stopped if it keeps its files.
    End,
}

impl Drain {
    /// When the remaining sandboxes are stopped. None: the drain waits for them.
    pub(crate) fn ends_all_at(&self) -> Option<Timestamp> {
        self.deadline.filter(|_| self.terminate)
    }

    pub(crate) fn digest(&self, agent: &AgentId) -> Digest {
        digest_of(&("drain", agent, self))
    }
}

impl State {
    /// The drain of an agent, if it is draining.
    pub fn drain(&self, agent: &AgentId) -> Option<&Drain> {
        self.drains.get(agent)
    }

    /// All drains, by agent.
    pub(crate) fn drains(&self) -> impl Iterator<Item = (&AgentId, &Drain)> {
        self.drains.iter()
    }

    /// Whether any volume is pinned to a draining agent.
    pub fn has_draining_volumes(&self) -> bool {
        self.drains().any(|(agent, _)| self.volumes_pinned_to(agent).next().is_some())
    }

    /// Whether a sandbox needs another agent as soon as a draining one has uploaded its volumes and its layer.
    pub(crate) fn is_moving(&self, sandbox: &Sandbox) -> bool {
        let is_draining = |agent: &AgentId| self.drain(agent).is_some() && !self.is_lost(agent);
        (sandbox.status.phase == Phase::Pending || sandbox.status.suspension == Some(Suspension::Resuming))
            && self.volume_store().is_some()
            && self
                .volumes_of(sandbox)
                .filter_map(Volume::pinned_to)
                .chain(sandbox.spec.template.pinned_to())
                .any(is_draining)
    }

    /// The sandboxes that [are moving](Self::is_moving).
    pub(crate) fn moving_sandboxes(&self) -> impl Iterator<Item = &Sandbox> {
        let held =
            self.drains().flat_map(|(agent, _)| self.sandboxes_to_drain(agent)).map(|(sandbox, _)| sandbox);
        self.pending_with_pins().chain(held).filter(|sandbox| self.is_moving(sandbox))
    }

    /// The sandboxes that must leave a draining agent, and how. Omits those that are already leaving: TERMINATING,
    /// allocated elsewhere, waiting for an older generation to stop, or due for recovery from a lost agent.
    pub(crate) fn sandboxes_to_drain<'a>(
        &'a self,
        agent: &'a AgentId,
    ) -> impl Iterator<Item = (&'a Sandbox, Leave)> + 'a {
        let is_lost = self.agent(agent).is_some_and(|agent| agent.status == AgentStatus::Lost);
        self.held_by(agent).filter_map(move |(sandbox, generation)| {
            let status = &sandbox.status;
            let current = generation == status.generation && !self.is_held_back(sandbox);
            // A drain never terminates a sandbox with volumes.
            let is_movable = status.failure_policy == FailurePolicy::AutoRecreate
                || sandbox.spec.template.volumes.is_some()
                // A move would resume a paused one.
                || (sandbox.spec.template.options().keeps_files() && !status.is_paused());
            match status.phase {
                Phase::Allocated | Phase::Running if current && is_movable => {
                    // The sandboxes of a lost agent are about to be marked LOST and recovered.
                    (status.held.len() == 1 && !is_lost).then_some((sandbox, Leave::Move))
                }
                Phase::Allocated | Phase::Running => current.then_some((sandbox, Leave::End)),
                Phase::Lost if current && !is_movable => Some((sandbox, Leave::End)),
                _ => None,
            }
        })
    }

    /// The containers that a drain moves once their files are kept.
    pub fn commits_for_drains(&self) -> impl Iterator<Item = &Sandbox> {
        let leaving = self.drains().flat_map(|(agent, _)| self.sandboxes_to_drain(agent));
        leaving.filter_map(|(sandbox, leave)| {
            (leave == Leave::Move && self.awaits_commit(sandbox)).then_some(sandbox)
        })
    }

    /// The earliest time at which a drain may have work. It is the time of the last event if a sandbox that must move
    /// may find capacity.
    pub(crate) fn next_drain(&self) -> Option<Timestamp> {
        let next_work = |(agent, drain): (&AgentId, &Drain)| {
            let may_move = |(sandbox, leave): (&Sandbox, Leave)| {
                leave == Leave::Move
                    && (self.ready_count(&sandbox.spec.template.pool) > 0 || self.has_warm_instances())
            };
            if self.sandboxes_to_drain(agent).any(may_move) {
                return Some(self.last_time);
            }
            drain.ends_all_at().filter(|_| self.sandboxes_to_drain(agent).next().is_some())
        };
        self.drains().filter_map(next_work).min()
    }

    /// Inserts or replaces an agent's drain.
    pub(crate) fn put_drain(&mut self, agent: &AgentId, drain: Drain) {
        self.remove_drain(agent);
        self.sum.add(|| drain.digest(agent));
        self.drains.insert(agent.clone(), drain);
    }

    /// Ends a drain, if there is one.
    pub(crate) fn remove_drain(&mut self, agent: &AgentId) {
        if let Some(old) = self.drains.remove(agent) {
            self.sum.remove(|| old.digest(agent));
        }
    }
}
