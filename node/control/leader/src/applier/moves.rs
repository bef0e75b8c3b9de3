//! Proposes to move the allocations that never reached their disconnected agent ([`crate::sessions::Unsent`]).

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{Actor, Command, Request, Term};
use tokio::time::Instant;
use tracing::debug;

use crate::commands::Commands;
use crate::sessions::Sessions;

/// The deadline for the decider. The next round repeats the command.
const DEADLINE: Duration = Duration::from_secs(5);

/// Makes one round of proposals as the leader of `term`.
pub(super) async fn propose(term: Term, replica: &Replica, sessions: &Sessions, commands: &Commands) {
    if planted(Bug::PlacedOnDeadAgent) {
        return;
    }
    let moves = replica.look(|view| sessions.unsent.begin_moves(term, &view.state));
    join_all(moves.into_iter().map(|(agent, allocations)| async move {
        let command = Command::MoveUnsent { agent: agent.clone(), allocations };
        let request = Request { actor: Actor::Leader, id: None, command };
        // A response also settles earlier attempts, because it follows every entry that was decided before it.
        if let Err(error) = commands.submit_in_term(term, request, Instant::now() + DEADLINE).await {
            return debug!(%agent, %error, "the move of unsent allocations was not decided; retrying");
        }
        sessions.unsent.finish_move(&agent);
        if let Some(session) = sessions.get(&agent) {
            session.dirty.mark_all();
        }
    }))
    .await;
}
