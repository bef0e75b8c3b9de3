//! Agents that are not heard of, and what is to be done about what they ran.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_statemachine::{Actor, AgentId, AgentStatus, Command, Request, State, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::recovery::Recovery;
use super::silence::LastHeard;
use crate::commands::Commands;
use crate::metrics::Metrics;
use crate::raft::LeaderTerm;
use crate::replica::Replica;
use crate::sessions::Sessions;
use crate::wall_clock::wall;

/// How often the sessions are looked at.
const LOOK: Duration = Duration::from_millis(250);

/// If no look was taken for this long, this node was deaf.
const DEAF: Duration = Duration::from_secs(2);

/// An agent that is lost for so long, and holds nothing, is forgotten: machines that come and go would fill the table of agents with those
/// that never come again. One that does is registered anew.
const FORGOTTEN_AFTER: Duration = Duration::from_hours(24);
/// At once: each is a command.
const FORGOTTEN_AT_ONCE: usize = 64;

/// How long the decider may take; the next look says it again.
const DEADLINE: Duration = Duration::from_secs(5);

/// While this node leads: tells the decider of every agent that was not heard of, by this node, for `lost_after`, nor
/// since it leads; and of every AUTO_RECREATE sandbox that is down and may be started elsewhere.
pub async fn run(
    mut leads: watch::Receiver<Option<LeaderTerm>>,
    replica: Replica,
    sessions: Sessions,
    commands: Commands,
    metrics: Arc<Metrics>,
    lost_after: Duration,
    stop: CancellationToken,
) {
    let mut ticks = interval(LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut heard, mut recovery) = (LastHeard::default(), Recovery::default());
    let mut last_look = Instant::now();
    let mut looked_in = None;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leads.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            _ = ticks.tick() => {}
        }
        let leadership = *leads.borrow_and_update();
        // After that: silence is counted from the election at the earliest, wherever this task is held up.
        let now = Instant::now();
        // In another term another leader may have heard agents meanwhile. And if this node itself was not listening
        // (paused, or starved), their silence says nothing.
        if leadership != looked_in || now.duration_since(last_look) > DEAF {
            (heard, recovery) = (LastHeard::default(), Recovery::default());
            looked_in = leadership;
        }
        let Some(LeaderTerm { term }) = leadership else {
            // Nobody asks; it must not pile up.
            sessions.take_departed();
            metrics.recovery_paused.set(0);
            last_look = Instant::now();
            continue;
        };
        let state = replica.state();
        heard.update(&state, &sessions, now);
        let lost = heard.lost(&state, now, lost_after).into_iter().map(|(agent, incarnation)| {
            warn!(%agent, "no heartbeat for {lost_after:?}; marking the agent as lost");
            Command::LoseAgent { agent, incarnation }
        });
        let due = recovery.due(&state, &heard, now).into_iter().map(|(sandbox_id, generation)| {
            info!(%sandbox_id, generation, "rescheduling the sandbox");
            Command::RecoverSandbox { sandbox_id, generation }
        });
        let gone = forgotten(&state, wall()).into_iter().take(FORGOTTEN_AT_ONCE);
        let gone = gone.map(|agent| Command::RemoveAgent { agent: agent.clone(), fenced: false });
        metrics.recovery_paused.set(i64::try_from(recovery.paused_agents()).unwrap_or(i64::MAX));
        join_all(lost.chain(due).chain(gone).map(|command| {
            let commands = &commands;
            async move {
                let request = Request { actor: Actor::Leader, id: None, command: command.clone() };
                if let Err(error) = commands.submit_in_term(term, request, Instant::now() + DEADLINE).await {
                    warn!(?command, %error, "command not decided; retrying on the next check");
                }
            }
        }))
        .await;
        last_look = Instant::now();
    }
}

/// Agents that are to be forgotten at `now`. Not those of which an operator has said something, and of many that were lost together
/// none: without them the others would be so few that their sandboxes are recovered, which an operator has to decide.
fn forgotten(state: &State, now: Timestamp) -> Vec<&AgentId> {
    let long = i64::try_from(FORGOTTEN_AFTER.as_nanos()).unwrap_or(i64::MAX);
    let is_over = move |since: Timestamp| since.plus(long) <= now;
    let lost = state.agents().filter(move |agent| {
        agent.status == AgentStatus::Lost && !agent.cordoned && agent.lost_since.is_some_and(is_over)
    });
    // A pinned volume may have data that exists only on its agent.
    let lost = lost.filter(|agent| state.disk_of(agent).volumes == 0).map(|agent| &agent.spec.agent_id);
    let mut idle: Vec<_> = lost.filter(|id| state.held_by(id).next().is_none()).collect();
    if !idle.is_empty() {
        let paused = state.recovery_paused();
        idle.retain(|id| !paused.contains(*id));
    }
    idle
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::testing::{World, agent, incarnation};

    #[test]
    fn an_agent_that_is_long_lost_and_holds_nothing_is_forgotten() {
        let mut world = World::with_agent();
        let lose = Command::LoseAgent { agent: agent(), incarnation: incarnation() };
        let after = |state: &State, hours| {
            let since = state.agent(&agent()).unwrap().lost_since.unwrap_or_default();
            forgotten(state, since.plus(hours * 3_600_000_000_000)).len()
        };
        assert_eq!(after(&world.state, i64::from(u16::MAX)), 0, "it is there");
        let mut alone = world.clone();
        alone.run(lose.clone(), Actor::Leader);
        assert_eq!(after(&alone.state, 25), 0, "more are lost than are there");
        let mut other = (*world.state.agent(&agent()).unwrap().spec).clone();
        other.agent_id = "other".parse().unwrap();
        world.run(Command::RegisterAgent(Box::new(other)), Actor::Agent("other".parse().unwrap()));
        let mut holds = world.clone();
        holds.create_strong("web");
        for (world, forgotten) in [(&mut world, 1), (&mut holds, 0)] {
            world.run(lose.clone(), Actor::Leader);
            assert_eq!((after(&world.state, 23), after(&world.state, 25)), (0, forgotten));
        }
        let cordon = Command::CordonAgent { agent: agent(), reason: "repair".into() };
        world.run(cordon, Actor::Leader);
        assert_eq!(after(&world.state, 25), 0, "an operator waits for it");
    }

    #[test]
    fn an_agent_with_a_pinned_volume_is_not_forgotten() {
        for (is_saved, expected) in [(false, 0), (true, 1)] {
            let mut world = World::with_volumes();
            let (id, home) = world.run_with_home("web");
            world.stop(&id);
            world.checkpoint(&home, is_saved);
            let mut spare = (*world.state.agent(&agent()).unwrap().spec).clone();
            spare.agent_id = "spare".parse().unwrap();
            world.run(Command::RegisterAgent(Box::new(spare)), Actor::Leader);
            world.run(Command::LoseAgent { agent: agent(), incarnation: incarnation() }, Actor::Leader);
            assert_eq!(forgotten(&world.state, Timestamp(i64::MAX)).len(), expected);
        }
    }
}
