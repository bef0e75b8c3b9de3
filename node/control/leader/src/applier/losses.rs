//! Detects silent agents and triggers the recovery of their sandboxes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_control_consensus::wall_clock::{nanos, wall};
use sandkeeper_control_metrics::Metrics;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::{
    Actor, Agent, AgentId, AgentStatus, Capabilities, Command, Incarnation, Request, State, Timestamp,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::recovery::Recovery;
use super::silence::LastHeard;
use super::{long_silence, moves};
use crate::commands::Commands;
use crate::sessions::Sessions;

/// How often sessions are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A gap this long between checks means that this node itself was stalled.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// An agent that holds nothing is forgotten after being lost this long, so that short-lived machines do not fill the
/// agent table. If it returns, it registers again.
const FORGOTTEN_AFTER: Duration = Duration::from_hours(24);
/// How long a lost ephemeral worker is remembered. It covers a reboot, and ends before the alert on lost agents fires.
const EPHEMERAL_FORGOTTEN_AFTER: Duration = Duration::from_mins(2);
/// The most agents forgotten per check. Each takes one command.
const FORGOTTEN_AT_ONCE: usize = 64;

/// A check marks about this many sandboxes as lost, because clients' commands wait for them. The next check follows at once.
const LOST_AT_ONCE: u64 = 512;
/// A check marks at least one in this many, so that the losses of any partition count as simultaneous
/// ([`State::recovery_paused`]).
const LEAST_SHARE: u64 = 64;

/// The deadline for the decider. The next check repeats the command.
const DEADLINE: Duration = Duration::from_secs(5);

/// While this node leads, reports to the decider each agent that has been silent for `lost_after`, each allocation that never
/// reached its agent, and each AUTO_RECREATE sandbox that is down and may be started elsewhere.
pub async fn run(
    mut leads: watch::Receiver<Option<LeaderTerm>>,
    replica: Replica,
    sessions: Sessions,
    commands: Commands,
    metrics: Arc<Metrics>,
    lost_after: Duration,
    stop: CancellationToken,
) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut heard = LastHeard::default();
    let mut recovery = Recovery::default();
    let mut last_check = Instant::now();
    let mut checked_in = None;
    let mut counts_from = Instant::now();
    let mut share = 0;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        if leads.has_changed().is_err() {
            return;
        }
        let leadership = *leads.borrow_and_update();
        // Read the clock last, so that silence never counts from before the election, wherever this task stalls.
        let now = Instant::now();
        // Another leader may have heard from agents in another term. Silence also means nothing if this node was paused
        // or starved.
        let was_stalled = now.duration_since(last_check) > STALLED_AFTER;
        if was_stalled {
            sessions.interrupt_listening();
        }
        if leadership != checked_in || was_stalled {
            heard = LastHeard::default();
            recovery = Recovery::default();
            checked_in = leadership;
            counts_from = now;
        }
        sessions.forget_heard(lost_after);
        let Some(LeaderTerm { term }) = leadership else {
            // Drain the list, which would otherwise grow.
            sessions.take_departed();
            metrics.recovery_paused.set(0);
            last_check = Instant::now();
            continue;
        };
        let state = replica.state();
        heard.update(&state, &sessions, now);
        let mut lost = if now.duration_since(counts_from) < lost_after {
            let suspects = long_silence::suspects(&state, &sessions, lost_after);
            long_silence::confirmed(commands.raft(), suspects, lost_after).await
        } else {
            heard.lost(&state, now, lost_after)
        };
        let has_more = keep_first_losses(&state, &mut lost, &mut share);
        let lost = lost.into_iter().map(|(agent, incarnation)| {
            warn!(%agent, "no heartbeat for {lost_after:?}; marking the agent as lost");
            Command::LoseAgent { agent, incarnation }
        });
        let may_be_paused = heard.may_be_mass_loss(&state, now, lost_after);
        let due = if may_be_paused { Vec::new() } else { recovery.due(&state, &heard, now) };
        let due = due.into_iter().map(|(sandbox_id, generation)| {
            mark(Mark::SandboxRescheduled);
            info!(%sandbox_id, generation, "rescheduling the sandbox");
            Command::RecoverSandbox { sandbox_id, generation }
        });
        let gone = forgotten(&state, state.now(wall())).into_iter().take(FORGOTTEN_AT_ONCE);
        let gone = gone.map(|agent| Command::RemoveAgent { agent: agent.clone(), fenced: false });
        metrics.recovery_paused.set(i64::try_from(recovery.paused_agents()).unwrap_or(i64::MAX));
        let decided = join_all(lost.chain(due).chain(gone).map(|command| {
            let commands = &commands;
            async move {
                let request = Request { actor: Actor::Leader, id: None, command: command.clone() };
                let decided = commands.submit_in_term(term, request, Instant::now() + DEADLINE).await;
                if let Err(error) = &decided {
                    warn!(?command, %error, "command not decided; retrying on the next check");
                }
                decided.is_ok()
            }
        }));
        // A held state would make every entry copy what it changes.
        drop(state);
        let ((), decided) = join(moves::propose(term, &replica, &sessions, &commands), decided).await;
        if !decided.contains(&false) && has_more {
            ticks.reset_immediately();
        }
        last_check = Instant::now();
    }
}

/// Keeps the silent agents that one check marks as lost, and returns whether there were more. `share` is the events of
/// a check, which do not shrink until all are marked.
fn keep_first_losses(state: &State, silent: &mut Vec<(AgentId, Incarnation)>, share: &mut u64) -> bool {
    let events =
        |(id, _): &(AgentId, Incarnation)| 1 + state.agent(id).map_or(0, |agent| agent.allocated.slots);
    *share = LOST_AT_ONCE.max(*share).max(silent.iter().map(events).sum::<u64>() / LEAST_SHARE);
    let mut left = *share;
    let all = silent.len();
    silent.retain(|agent| {
        let is_kept = left > 0;
        left = left.saturating_sub(events(agent));
        is_kept
    });
    let has_more = silent.len() < all;
    if !has_more {
        *share = 0;
    }
    has_more
}

/// The agents to forget at `now`. Excludes those that were lost together with one that holds something: forgetting them
/// could resume the recovery of its sandboxes, which an operator must decide.
fn forgotten(state: &State, now: Timestamp) -> Vec<&AgentId> {
    let is_due = |agent: &&Agent| {
        let is_ephemeral = agent.spec.effective_capabilities().features.contains(Capabilities::EPHEMERAL);
        let wait = if is_ephemeral { EPHEMERAL_FORGOTTEN_AFTER } else { FORGOTTEN_AFTER };

        // A cordon announces a machine's return, but an ephemeral worker also has one from its drain at shutdown.
        agent.status == AgentStatus::Lost
            && (is_ephemeral || !agent.cordoned)
            && agent.lost_since.is_some_and(|since| since.plus(nanos(wait)) <= now)
    };
    // A pinned volume or a kept layer may have data that exists only on its agent.
    let is_idle = |agent: &&Agent| {
        let id = &agent.spec.agent_id;
        state.disk_of(agent).volumes == 0
            && state.held_by(id).next().is_none()
            && state.uncopied_layers_on(id).next().is_none()
    };
    let mut idle: Vec<_> =
        state.agents().filter(is_due).filter(is_idle).map(|agent| &agent.spec.agent_id).collect();
    if !idle.is_empty() {
        let paused = state.recovery_paused();
        if !paused.iter().filter_map(|id| state.agent(id)).all(|agent| is_idle(&agent)) {
            idle.retain(|id| !paused.contains(*id));
        }
    }
    idle
}

#[cfg(test)]
mod tests {
    use test_lives::world::{World, agent, incarnation};

    use super::*;

    #[test]
    fn a_check_marks_a_bounded_share_of_the_silent_agents() {
        let mut world = World::with_agent();
        for index in 0..99 {
            world.create_strong(&format!("s{index}"));
        }
        let mut share = 0;
        for (agents, kept) in [(1, 1), (6, 6), (7, 6), (6_400, 100), (200, 100), (100, 100), (7, 6)] {
            let mut silent = vec![(agent(), incarnation()); agents];
            assert_eq!(keep_first_losses(&world.state, &mut silent, &mut share), kept < agents);
            assert_eq!(silent.len(), kept);
        }
    }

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
        assert_eq!(after(&alone.state, 25), 1, "no recovery is paused");
        let mut other = (*world.state.agent(&agent()).unwrap().spec).clone();
        other.agent_id = "other".parse().unwrap();
        world.run(Command::RegisterAgent(Box::new(other)), Actor::Agent("other".parse().unwrap()));
        let mut together = world.clone();
        together.run(Command::CordonAgent { agent: agent(), reason: "repair".into() }, Actor::Leader);
        together.create_strong("web");
        together.run(Command::UncordonAgent(agent()), Actor::Leader);
        together.run(lose.clone(), Actor::Leader);
        together.run(
            Command::LoseAgent { agent: "other".parse().unwrap(), incarnation: incarnation() },
            Actor::Leader,
        );
        assert_eq!(after(&together.state, 25), 0, "the recovery of the other's sandbox is paused");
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
