//! Registering an agent and reading its inventory, when it is its turn ([`Turns`](crate::sessions::Turns)).

use std::sync::Arc;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_statemachine::{Actor, Command, Request, State};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::sending::REPORT_DEADLINE;
use super::{Finished, Worker};
use crate::commands::SubmitError;
use crate::sessions::LONGEST_TURN;

/// Whether it is this agent's turn for an inventory.
#[derive(Debug)]
pub(super) enum Turn {
    /// Neither holding nor waiting for a turn.
    None,
    /// Waiting for a turn.
    Waiting { is_urgent: bool },
    /// Holding a turn.
    Has { _permit: OwnedSemaphorePermit, since: Instant },
}

impl Worker {
    /// Registers the agent. That is not paced, because its heartbeats renew no lease until then.
    pub(super) fn register(&mut self) {
        self.registering = true;
        let turns = self.turns.clone();
        let session = Arc::clone(&self.session);
        let commands = self.commands.clone();
        let Self { term, alive, .. } = *self;
        self.begin_task(async move {
            let _turn = turns.take_for_registration().await;
            if !session.is_alive(alive) {
                let why = "the agent went silent while it waited for its turn";
                return Finished::Registered(Err(SubmitError::Unavailable(why.into())));
            }
            let actor = Actor::Agent(session.spec.agent_id.clone());
            let command = Command::RegisterAgent(Box::new(session.current_spec()));
            let request = Request { actor, id: None, command };
            let decided = commands.submit_in_term(term, request, Instant::now() + REPORT_DEADLINE).await;
            Finished::Registered(decided.map(drop))
        });
    }

    /// Returns whether it is this agent's turn. If not, queues it, and the worker resumes when the turn comes.
    pub(super) fn request_turn(&mut self, state: &State) -> bool {
        match self.turn {
            Turn::Has { .. } => return true,
            Turn::Waiting { is_urgent } if is_urgent == self.is_urgent => return false,
            Turn::Waiting { .. } | Turn::None => {}
        }
        self.turn = Turn::Waiting { is_urgent: self.is_urgent };
        let turns = self.turns.clone();
        if self.is_urgent {
            self.begin_task(async move { Finished::Turn(turns.take_urgent().await) });
        } else {
            let sandboxes = state.agent(&self.session.spec.agent_id).map_or(0, |agent| agent.allocated.slots);
            self.begin_task(async move { Finished::Turn(turns.take(sandboxes).await) });
        }
        false
    }

    /// Starts this agent's turn.
    pub(super) fn begin_turn(&mut self, permit: OwnedSemaphorePermit, replica: &Replica) {
        // An agent that became urgent is in both queues, and uses the turn that comes first.
        if !matches!(self.turn, Turn::Waiting { .. }) {
            return;
        }
        self.turn = Turn::Has { _permit: permit, since: Instant::now() };
        self.maintain(replica);
        if self.asked.is_none() {
            // The agent went silent or was lost while waiting, so release the turn.
            self.turn = Turn::None;
        }
    }

    /// Ends the turn if the agent takes too long to respond. A late response is still accepted.
    pub(super) fn end_long_turn(&mut self) {
        if matches!(self.turn, Turn::Has { since, .. } if since.elapsed() > LONGEST_TURN) {
            self.turn = Turn::None;
        }
    }
}
