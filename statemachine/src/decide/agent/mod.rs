//! Agents: registration, loss, pressure, cordon, removal.

pub(super) mod adopt;
pub(super) mod departure;
pub(super) mod drain;

use crate::access::actor::Actor;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::fleet::agent_spec::AgentSpec;
use crate::fleet::pressure::Pressure;
use crate::limits::{MAX_AGENTS, MAX_BULK_BYTES, MAX_HOUSEKEEPING_EVENTS, MAX_REASON_BYTES, check_agent};
use crate::rejection::Rejection;
use crate::state::{Agent, AgentStatus, Phase, Sandbox};
use crate::values::ids::{AgentId, Generation, Incarnation, SandboxId};

/// An unreleased allocation, with a copy of its sandbox's record that stays usable while events are added.
struct Allocation {
    sandbox: Sandbox,
    generation: Generation,
}

impl Draft {
    pub(super) fn agent_named(&self, id: &AgentId) -> Result<Agent, Rejection> {
        self.state().agent(id).cloned().ok_or_else(|| Rejection::AgentNotFound(id.clone()))
    }

    pub(super) fn agent_outcome(&self, id: &AgentId) -> Result<Outcome, Rejection> {
        Ok(Outcome::Agent(Box::new(self.agent_named(id)?)))
    }

    pub(super) fn register_agent(
        &mut self,
        cause: &mut Cause,
        spec: &AgentSpec,
    ) -> Result<Outcome, Rejection> {
        check_agent(spec).map_err(Rejection::Invalid)?;
        let spec = &*spec.as_recorded(self.state().cluster_version());
        let id = &spec.agent_id;
        let Some(known) = self.state().agent(id) else {
            if self.state().agent_count() >= MAX_AGENTS {
                return Err(Rejection::TooManyAgents);
            }
            self.push_agent(cause, id, EventKind::AgentRegistered(Box::new(spec.clone())), "");
            return self.agent_outcome(id);
        };
        let new = spec.incarnation;
        let old = known.spec.incarnation;
        let lost = known.status == AgentStatus::Lost;
        if new.ledger != old.ledger && !lost {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} is already running with a different ledger; give this agent another --agent-id, or stop \
                 the other agent and wait until it is LOST"
            )));
        }
        // A new ledger has no record of the old one's sandboxes, so their absence from it proves nothing.
        let held = self.state().held_by(id).count();
        if new.ledger != old.ledger && held > 0 {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} is lost and still holds {held} sandbox{} under a different ledger; make sure that the old \
                 agent is shut down and run `agents remove {id} --fenced`, or give this agent another --agent-id",
                if held == 1 { "" } else { "es" }
            )));
        }
        let pinned = self.state().disk_of(known).volumes;
        if new.ledger != old.ledger && pinned > 0 {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} is lost and still has {} under a different ledger; if its disk is gone, run `agents remove \
                 {id} --discard-volumes`, or give this agent another --agent-id",
                pinned_volumes(pinned)
            )));
        }
        if new.ledger == old.ledger && new.start < old.start {
            return Err(Rejection::FailedPrecondition(format!(
                "a newer process of agent {id} has registered (start {}; this process is start {})",
                old.start, new.start
            )));
        }
        if *spec == *known.spec {
            if lost {
                self.push_agent(cause, id, EventKind::AgentReturned, "");
            }
        } else {
            let reason = match (new.ledger == old.ledger, new.start == old.start) {
                (false, _) => "registered with a new ledger",
                (true, false) => "restarted",
                // After a cluster upgrade. Nobody has touched the agent, so a cordon keeps its reason.
                (true, true) if declares_more(spec, &known.spec) => {
                    if known.cordoned {
                        &known.reason
                    } else {
                        "declared its capabilities"
                    }
                }
                (true, true)
                    if *spec == (AgentSpec { devices: spec.devices.clone(), ..(*known.spec).clone() }) =>
                {
                    "changed its devices"
                }
                (true, true) => "changed its configuration",
            };
            let reason = reason.to_owned();
            self.push_agent(cause, id, EventKind::AgentRegistered(Box::new(spec.clone())), reason);
        }
        self.agent_outcome(id)
    }

    pub(super) fn lose_agent(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        incarnation: Incarnation,
    ) -> Outcome {
        let Some(agent) = self.state().agent(id) else { return Outcome::Done };
        if agent.status != AgentStatus::Ready || agent.spec.incarnation != incarnation {
            return Outcome::Done;
        }
        let restore = self.state().unconfirmed_restore();
        let is_from_backup = restore.is_some_and(|restore| agent.revision <= restore.revision);
        let reason = if is_from_backup { "has not joined since the restore" } else { "no heartbeat" };
        self.push_agent(cause, id, EventKind::AgentLost, reason);
        self.lose_sandboxes(cause, id, MAX_HOUSEKEEPING_EVENTS);
        Outcome::Done
    }

    /// Marks a bounded number of a lost agent's sandboxes LOST, and returns the count. The next housekeeping marks the
    /// rest.
    pub(super) fn lose_sandboxes(&mut self, cause: &mut Cause, id: &AgentId, limit: usize) -> usize {
        let is_live = |(sandbox, generation): &(&Sandbox, Generation)| {
            *generation == sandbox.status.generation && sandbox.live_on() == Some(id)
        };
        let live = self.state().held_by(id).filter(is_live).map(|(sandbox, _)| sandbox.clone());
        let live: Vec<Sandbox> = live.take(limit).collect();
        for sandbox in &live {
            self.push_sandbox(cause, sandbox, EventKind::SandboxLost, format!("agent {id} is lost"));
        }
        live.len()
    }

    pub(super) fn handle_pressure(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        incarnation: Incarnation,
        pressure: Option<Pressure>,
    ) -> Outcome {
        let is_change = |agent: &Agent| {
            agent.status == AgentStatus::Ready
                && agent.spec.incarnation == incarnation
                && agent.pressure != pressure
        };
        if self.state().agent(id).is_some_and(is_change) {
            let reason = pressure
                .map_or_else(|| "no longer under pressure".to_owned(), |pressure| pressure.to_string());
            self.push_agent(cause, id, EventKind::AgentPressureChanged(pressure), reason);
        }
        Outcome::Done
    }

    fn held_now(&self, id: &AgentId) -> Vec<Allocation> {
        self.state()
            .held_by(id)
            .map(|(sandbox, generation)| Allocation { sandbox: sandbox.clone(), generation })
            .collect()
    }

    pub(super) fn cordon_agent(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        reason: &str,
    ) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        if !agent.cordoned || is_new_reason(&agent, reason) {
            self.push_agent(cause, id, EventKind::AgentCordoned, reason);
        }
        self.agent_outcome(id)
    }

    pub(super) fn uncordon_agent(&mut self, cause: &mut Cause, id: &AgentId) -> Result<Outcome, Rejection> {
        if self.agent_named(id)?.cordoned {
            self.push_agent(cause, id, EventKind::AgentUncordoned, "");
        }
        self.agent_outcome(id)
    }

    pub(super) fn recover_agent(&mut self, cause: &mut Cause, id: &AgentId) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        if agent.status != AgentStatus::Lost {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} is not LOST, so its sandboxes do not need recovery"
            )));
        }
        if !agent.recovery_resumed {
            let reason = "no heartbeat; its recovery was resumed";
            self.push_agent(cause, id, EventKind::AgentRecoveryResumed, reason);
        }
        self.agent_outcome(id)
    }

    pub(super) fn remove_agent(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        fenced: bool,
        discard_volumes: bool,
    ) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        let held = self.held_now(id);
        // A ready agent would register again at once, and its sandboxes may still be running.
        if agent.status == AgentStatus::Ready {
            let consequence = if held.is_empty() {
                "it would register again"
            } else {
                "its sandboxes may still be running"
            };
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} is alive, so {consequence}; drain it (`sandkeeper agents drain {id}`), stop its process, \
                 and remove it when it is LOST"
            )));
        }
        let pinned = self.state().disk_of(&agent).volumes;
        if !held.is_empty() && !fenced {
            // Terminating them would delete their homes and disks.
            let first = if pinned > 0 { "bring it back and drain it" } else { "terminate them first" };
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} holds {} sandbox{}; {first}, or use --fenced if the machine is permanently shut down",
                held.len(),
                if held.len() == 1 { "" } else { "es" }
            )));
        }
        if pinned > 0 && !discard_volumes {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} has {} whose newest data may exist only there (see `sandkeeper volume list -A`); bring the \
                 agent back, or use --discard-volumes to continue from the last checkpoints",
                pinned_volumes(pinned)
            )));
        }
        let pinned_layer =
            self.state().layers_on(id).find(|sandbox| sandbox.spec.template.pinned_to().is_some());
        if let Some(sandbox) = pinned_layer.filter(|_| !discard_volumes) {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} has the only copy of the newest files of {}; bring the agent back, or use --discard-volumes to \
                 continue from the last copies",
                sandbox.spec.name
            )));
        }
        let released = held.len() as u64;
        // One entry may not hold it all. The agent's record as the outcome makes the caller repeat the command.
        let end = self.encoded_bytes() + MAX_BULK_BYTES;
        let reason = "its agent was removed as fenced";
        let consequence = &mut cause.consequence();
        for Allocation { sandbox, generation } in held {
            if self.encoded_bytes() >= end {
                return self.agent_outcome(id);
            }
            self.release_fenced(consequence, &sandbox.id, generation, reason);
        }
        for volume in self.state().volumes_pinned_to(id).cloned().collect::<Vec<_>>() {
            if self.encoded_bytes() >= end {
                return self.agent_outcome(id);
            }
            self.break_pin(consequence, &volume, &format!("agent {id} was removed"));
        }
        let kept = self.state().layers_on(id).filter(|sandbox| sandbox.spec.template.layer.is_some());
        for sandbox in kept.cloned().collect::<Vec<_>>() {
            if self.encoded_bytes() >= end {
                return self.agent_outcome(id);
            }
            self.give_up_layer(consequence, &sandbox, &format!("agent {id} was removed"));
        }
        let reason = match (fenced, &cause.actor) {
            (true, _) => "fenced",
            (false, Actor::Leader) => "lost for a long time and held no sandboxes",
            (false, _) => "",
        };
        self.push_agent(cause, id, EventKind::AgentRemoved { released }, reason);
        Ok(Outcome::AgentRemoved { released })
    }

    /// Releases a generation that the operator or its machine guarantees is gone.
    pub(super) fn release_fenced(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        generation: Generation,
        reason: &str,
    ) {
        // An agent can hold two generations of one sandbox: the first release may have changed the record.
        let Some(sandbox) = self.state().sandbox(id).cloned() else { return };
        let status = &sandbox.status;
        let current = generation == status.generation;
        match status.phase {
            Phase::Terminating if status.held.len() == 1 => {
                let kind = EventKind::SandboxRemoved { released: Some(generation) };
                self.push_release(cause, &sandbox, generation, kind, reason);
            }
            Phase::Allocated | Phase::Running | Phase::Lost if current => {
                self.lose_generation(cause, &sandbox, reason);
                self.fail(cause, &sandbox, Some(generation), None, reason);
            }
            _ => {
                let kind = EventKind::AllocationReleased { generation };
                self.push_release(cause, &sandbox, generation, kind, reason);
                self.roll_back(cause, id);
            }
        }
    }
}

/// Whether an operator has given a reason that the agent's record does not have yet.
pub(super) fn is_new_reason(agent: &Agent, reason: &str) -> bool {
    !reason.is_empty() && reason[..reason.floor_char_boundary(MAX_REASON_BYTES)] != agent.reason
}

/// Whether a registration has fields that the cluster could not record before an upgrade.
fn declares_more(new: &AgentSpec, old: &AgentSpec) -> bool {
    (old.capabilities.is_none() && new.capabilities.is_some())
        || (old.disk_bytes.is_none() && new.disk_bytes.is_some())
}

fn pinned_volumes(count: usize) -> String {
    format!("{count} pinned volume{}", if count == 1 { "" } else { "s" })
}
