//! Registering an agent and reading its inventory, when it is its turn ([`Turns`](crate::sessions::Turns)).

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::{Finished, Worker};
use crate::replica::Replica;
use crate::sessions::LONGEST_TURN;

/// Whether it is this agent's turn.
#[derive(Debug)]
pub(super) enum Turn {
    /// It is not, and it does not wait for one.
    None,
    /// It waits.
    Waiting,
    /// It is, since then.
    Has { _permit: OwnedSemaphorePermit, since: Instant },
}

impl Worker {
    /// Whether it is this agent's turn. If not, it waits for one from now on, and is looked after when it comes.
    pub(super) fn has_turn(&mut self) -> bool {
        match self.turn {
            Turn::Has { .. } => true,
            Turn::Waiting => false,
            Turn::None => {
                self.turn = Turn::Waiting;
                let turns = self.turns.clone();
                self.begin_task(async move { Finished::Turn(turns.take().await) });
                false
            }
        }
    }

    /// It is its turn.
    pub(super) fn begin_turn(&mut self, permit: OwnedSemaphorePermit, replica: &Replica) {
        self.turn = Turn::Has { _permit: permit, since: Instant::now() };
        self.look_after(replica);
        if self.asked.is_none() && !self.registering {
            // It went silent while it waited: the turn is somebody else's.
            self.turn = Turn::None;
        }
    }

    /// Ends a turn in which the agent has not answered for too long. What it was asked for is taken when it comes.
    pub(super) fn end_long_turn(&mut self) {
        if matches!(self.turn, Turn::Has { since, .. } if since.elapsed() > LONGEST_TURN) {
            self.turn = Turn::None;
        }
    }
}
