//! What an agent's machine reports when it shuts down or leaves the cluster. Silence never has these effects.

use super::Allocation;
use crate::command::Departure;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::{MAX_BULK_BYTES, MAX_HOUSEKEEPING_EVENTS};
use crate::rejection::Rejection;
use crate::state::{Agent, AgentStatus, Phase};
use crate::status::cause::CauseKind;
use crate::values::ids::{AgentId, Incarnation};
use crate::version::LAYERS_SINCE;

const SHUT_DOWN: &str = "its machine was shut down";
/// The reason of a sandbox that a shutdown has ended, in the words that its agent would report after its next boot.
const INTERRUPTED: &str = "interrupted: the host was shut down";
const LEAVING: &str = "its machine is leaving the cluster";

impl Draft {
    pub(in crate::decide) fn depart(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        step: Departure,
    ) -> Result<Outcome, Rejection> {
        match step {
            Departure::Drain { terminate_after } => {
                self.drain_agent(cause, id, LEAVING, terminate_after, terminate_after.is_some())
            }
            Departure::ShutDown { incarnation, leaves } => self.shut_down(cause, id, incarnation, leaves),
            Departure::Leave => self.leave(cause, id),
        }
    }

    fn shut_down(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        incarnation: Incarnation,
        leaves: bool,
    ) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        let registered = agent.spec.incarnation;
        if registered.ledger != incarnation.ledger || registered.start > incarnation.start {
            return Err(Rejection::FailedPrecondition(format!(
                "another process of agent {id} has registered, so its sandboxes may be running"
            )));
        }
        // The backup's generations may be other ones than those that the shutdown has ended.
        if self.state().unconfirmed_restore().is_some() {
            return Err(Rejection::FailedPrecondition("the restore is not confirmed yet".to_owned()));
        }
        if agent.status == AgentStatus::Ready {
            let is_typed = self.state().cluster_version() >= LAYERS_SINCE;
            let kind = if is_typed { CauseKind::Interrupted } else { CauseKind::Other };
            self.push_agent(cause, id, EventKind::AgentLost, kind.with(SHUT_DOWN));
        }
        let end = self.encoded_bytes() + MAX_BULK_BYTES;
        let consequence = &mut cause.consequence();
        for Allocation { sandbox, generation } in self.held_now(id) {
            if self.encoded_bytes() >= end {
                return self.agent_outcome(id);
            }
            let is_live = generation == sandbox.status.generation
                && matches!(sandbox.status.phase, Phase::Allocated | Phase::Running | Phase::Lost);
            let has_memory = sandbox.is_saving() || self.state().saved_memory(&sandbox).is_some();
            // Only the agent knows whether that memory is still usable, and it reports that when it returns.
            if is_live && has_memory {
                continue;
            }
            if is_live {
                self.fail_with_files(consequence, &sandbox, None, INTERRUPTED);
            } else {
                self.release_fenced(consequence, &sandbox.id, generation, INTERRUPTED);
            }
        }
        self.lose_sandboxes(consequence, id, MAX_HOUSEKEEPING_EVENTS);
        if leaves && self.is_empty_agent(&self.agent_named(id)?) {
            self.push_agent(cause, id, EventKind::AgentRemoved { released: 0 }, SHUT_DOWN);
        }
        Ok(Outcome::Done)
    }

    fn leave(&mut self, cause: &mut Cause, id: &AgentId) -> Result<Outcome, Rejection> {
        let agent = self.state().agent(id).cloned();
        if agent.as_ref().is_some_and(|agent| !self.is_empty_agent(agent)) {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {id} still has sandboxes, pinned volumes or kept files; drain it first"
            )));
        }
        self.revoke_certificates(cause, &format!("agent/{id}").into())?;
        if let Some(agent) = agent {
            if agent.status == AgentStatus::Ready {
                self.push_agent(cause, id, EventKind::AgentLost, LEAVING);
            }
            self.push_agent(
                cause,
                id,
                EventKind::AgentRemoved { released: 0 },
                "its machine has left the cluster",
            );
        }
        Ok(Outcome::Done)
    }

    fn is_empty_agent(&self, agent: &Agent) -> bool {
        self.state().held_by(&agent.spec.agent_id).next().is_none()
            && self.state().disk_of(agent).volumes == 0
            && self.state().uncopied_layers_on(&agent.spec.agent_id).next().is_none()
    }
}
