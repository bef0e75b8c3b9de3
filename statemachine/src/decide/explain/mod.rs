//! Explains a sandbox's phase and suggests actions, in complete sentences.
//!
//! The query goes to the leader as a command that changes nothing. Only the leader has the agents' unreplicated
//! reports, and a response without events is linearizable in the same way as a rejection.

mod capacity;
mod volumes;

use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};

use crate::command::{SandboxRef, Target};
use crate::context::{DecisionContext, StoreStatus};
use crate::decide::Outcome;
use crate::draft::Draft;
use crate::encoding::tags;
use crate::limits::MAX_AGENTS_EXPLAINED;
use crate::placement::{Constraints, lacks, waits_for_store};
use crate::rejection::Rejection;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, Held, Phase, Sandbox, State};
use crate::values::ids::{AgentId, Label, SandboxName};
use crate::version::TEAMS_SINCE;

/// Why a sandbox is in its current phase, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The sandbox's current record.
    pub sandbox: Box<Sandbox>,
    /// The explanation.
    pub summary: String,
    /// If it is waiting for capacity, what each agent of its pool lacks. At most [`MAX_AGENTS_EXPLAINED`], by name.
    pub agents: Vec<AgentExplained>,
    /// If it is waiting for capacity, its place among the sandboxes with the same requirements. 1 is next.
    #[serde(with = "tags::QueuePosition")]
    pub queue_position: Option<u64>,
    /// How many agents its pool has.
    pub pool_agents: u64,
    /// Suggested actions, best first. Empty if no action is needed.
    pub advice: Vec<String>,
}

/// What an agent lacks to take a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentExplained {
    /// The agent.
    pub agent: AgentId,
    /// Everything that it lacks. Empty if the sandbox fits and is only waiting for its turn.
    pub lacks: Vec<String>,
}

/// The summary and advice for a sandbox's phase.
struct Diagnosis {
    summary: String,
    advice: Vec<String>,
}

impl Draft {
    pub(super) fn explain_sandbox(
        &self,
        wanted: &SandboxRef,
        context: &dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.target(&Target { sandbox: wanted.clone(), expected_revision: None })?;
        let state = self.state();
        let shape = state.shape_of(&sandbox.spec);
        let waits = sandbox.status.phase == Phase::Pending && sandbox.status.quota_need().is_none();
        let mut agents = Vec::new();
        // What an agent lacks shows what other namespaces use. So does the place in a queue without turns.
        let sees_all = !self.caller_is_confined();
        if waits && sees_all {
            let of_pool = state.agents().filter(|agent| agent.spec.pool == shape.pool);
            let explained = |agent: &Agent| AgentExplained {
                agent: agent.spec.agent_id.clone(),
                lacks: lacks(state, agent, &shape, Constraints::new(context)),
            };
            agents = of_pool.take(MAX_AGENTS_EXPLAINED).map(explained).collect();
        }
        let takes_turns = state.cluster_version() >= TEAMS_SINCE;
        let ahead = (waits && (sees_all || takes_turns)).then(|| state.place_in_queue(&sandbox));
        let mut diagnosis = match sandbox.status.phase {
            Phase::Pending if let Some(need) = sandbox.status.quota_need() => {
                let namespace = &sandbox.spec.name.namespace;
                let why = state.why_not_admitted(namespace, need, &state.usage(namespace));
                Diagnosis {
                    summary: format!("The sandbox is pending, because {why}."),
                    advice: vec![format!("see the quota and its use: sandkeeper quota get -n {namespace}")],
                }
            }
            Phase::Pending if waits_for_store(state, &shape, Constraints::new(context)) => {
                volumes::without_store()
            }
            Phase::Pending => {
                volumes::pinned(state, &sandbox).unwrap_or_else(|| pending(state, &sandbox, &shape, ahead))
            }
            Phase::Stopping => stopping(state, &sandbox),
            Phase::Stopped => volumes::stopped(state, &sandbox),
            Phase::Allocated => allocated(state, &sandbox, context.progress_of(&sandbox.id)),
            Phase::Running if sandbox.status.is_suspended() => suspended(&sandbox),
            Phase::Running => running(state, &sandbox, context),
            Phase::Terminating => terminating(state, &sandbox),
            Phase::Failed => failed(state, &sandbox),
            Phase::Lost => lost(state, &sandbox),
        };
        if matches!(sandbox.status.phase, Phase::Allocated | Phase::Running) {
            diagnosis.add_allotment(&sandbox);
        }
        // A sandbox that still has an allocation waits for that slot.
        if waits && sees_all && sandbox.status.held.is_empty() {
            diagnosis.add_lack_of_slots(state, &shape);
        }
        if waits {
            diagnosis.summary.extend(self.about_hold(&sandbox, context));
        }
        Ok(Outcome::Explained(Box::new(Explanation {
            queue_position: ahead.filter(|_| takes_turns).map(|ahead| ahead as u64 + 1),
            pool_agents: state.pool(&shape.pool).agents as u64,
            sandbox: Box::new(sandbox),
            summary: diagnosis.summary,
            agents,
            advice: diagnosis.advice,
        })))
    }

    /// A sentence about the hold in the pool of a waiting sandbox, if there is one.
    fn about_hold(&self, sandbox: &Sandbox, context: &dyn DecisionContext) -> Option<String> {
        let hold = context.reservations()?.holds.get(&sandbox.spec.template.pool)?;
        let whom = if hold.holder(self.state())?.id == sandbox.id { "it" } else { "another large sandbox" };
        let seconds = (hold.until?.0 - self.next_time().0).max(0) / SECOND + 1;
        Some(format!(" One agent holds its freed capacity for {whom}, for at most {seconds} s more."))
    }
}

fn pending(state: &State, sandbox: &Sandbox, shape: &Shape, ahead: Option<usize>) -> Diagnosis {
    let status = &sandbox.status;
    let name = &sandbox.spec.name;
    let pool = &shape.pool;
    if let Some(older) = status.held.iter().min_by_key(|held| held.generation) {
        let lost = state.is_lost(&older.agent);
        let why = if lost { ", which is lost" } else { "" };
        let summary = format!(
            "The sandbox is waiting for an agent for its next generation; generation {} is not yet confirmed stopped \
             on agent {}{why}.",
            older.generation, older.agent
        );
        let remove_agent = format!(
            "make sure that agent {0} is shut down, then run: sandkeeper agents remove {0} {1}",
            older.agent,
            state.removal_flags(&older.agent)
        );
        return Diagnosis { summary, advice: if lost { vec![remove_agent] } else { Vec::new() } };
    }
    let summary = match (state.pool(pool).agents, ahead) {
        (0, _) => format!("The sandbox is pending: pool {pool} has no agents."),
        (_, None) => "The sandbox is pending: no agent has capacity for it.".to_owned(),
        (_, Some(0)) => {
            "The sandbox is pending: no agent has capacity for it. It is first in the queue of sandboxes with the \
             same requirements.".to_owned()
        }
        (_, Some(ahead)) => format!("The sandbox is pending: no agent has capacity for it. It is queued behind {ahead} with \
             the same requirements."),
    };
    let before = if !status.reason.is_empty() && status.generation > 0 {
        format!(" It left its previous agent: {}.", status.reason)
    } else {
        String::new()
    };
    let elsewhere =
        "terminate it and create it again with fewer resources, another --pool or a different --agent-label";
    let free_capacity =
        format!("free capacity in pool {pool}: add an agent, or terminate sandboxes that are not needed");
    let end = format!("or cancel it: sandkeeper terminate {}", cli_name(name));
    let advice = if state.has_kept_files(sandbox) {
        vec![
            free_capacity,
            format!("or stop it with its files: sandkeeper stop {} --keep-files", cli_name(name)),
        ]
    } else if sandbox.spec.template.volumes.is_some() {
        vec![
            free_capacity,
            format!("or stop it, which keeps its volumes: sandkeeper stop {}", cli_name(name)),
        ]
    } else {
        vec![free_capacity, elsewhere.to_owned(), end]
    };
    Diagnosis { summary: summary + &before, advice }
}

fn allocated(state: &State, sandbox: &Sandbox, progress: Option<String>) -> Diagnosis {
    let status = &sandbox.status;
    let agent = agent_name(sandbox);
    if let Some(older) = status.held.iter().find(|held| held.generation < status.generation) {
        let summary = format!(
            "Agent {agent} will start generation {} as soon as generation {} has stopped on agent {}.",
            status.generation, older.generation, older.agent
        );
        let remove_agent = format!(
            "agent {0} is lost; make sure that it is shut down, then run: sandkeeper agents remove {0} {1}",
            older.agent,
            state.removal_flags(&older.agent)
        );
        return Diagnosis {
            summary,
            advice: if state.is_lost(&older.agent) { vec![remove_agent] } else { Vec::new() },
        };
    }
    if state.is_held_back(sandbox) {
        let summary =
            "This cluster was restored from a backup. Restored sandboxes start only after confirmation.";
        let advice =
            vec!["check the restored state, then confirm it: sandkeeper cluster confirm-restore".to_owned()];
        return Diagnosis { summary: summary.to_owned(), advice };
    }
    let summary = match progress.filter(|progress| !progress.is_empty()) {
        Some(progress) => format!("Agent {agent} is starting the sandbox: {progress}."),
        None => format!("Agent {agent} is starting the sandbox."),
    };
    Diagnosis { summary, advice: Vec::new() }
}

fn suspended(sandbox: &Sandbox) -> Diagnosis {
    let agent = agent_name(sandbox);
    let then = if sandbox.is_saving() {
        "which is saving its memory"
    } else {
        "where it keeps its memory and its allocation"
    };
    let summary = format!(
        "The sandbox is suspended ({}). Its processes are frozen on agent {agent}, {then}.",
        sandbox.status.reason
    );
    Diagnosis {
        summary,
        advice: vec![format!("let it continue: sandkeeper resume {}", cli_name(&sandbox.spec.name))],
    }
}

fn running(state: &State, sandbox: &Sandbox, context: &dyn DecisionContext) -> Diagnosis {
    let status = &sandbox.status;
    let agent = agent_name(sandbox);
    let restarts = match status.restarts {
        0 => String::new(),
        1 => " after 1 restart".to_owned(),
        times => format!(" after {times} restarts"),
    };
    let running = format!("The sandbox is running on agent {agent}{restarts}.");
    match draining(state, sandbox, context) {
        Some(Diagnosis { summary, advice }) => Diagnosis { summary: format!("{running} {summary}"), advice },
        None => Diagnosis { summary: running, advice: Vec::new() },
    }
}

/// What the drain of its agent means for a running sandbox. There is advice only if the store keeps it from moving.
fn draining(state: &State, sandbox: &Sandbox, context: &dyn DecisionContext) -> Option<Diagnosis> {
    let agent = sandbox.status.agent.as_ref()?;
    let drain = state.drain(agent)?;
    let plain = |summary: &str| Some(Diagnosis { summary: summary.to_owned(), advice: Vec::new() });
    if sandbox.spec.template.volumes.is_none() {
        return plain(if drain.terminate {
            "The agent is draining. Sandboxes that remain at the deadline will be terminated."
        } else {
            "The agent is draining."
        });
    }
    if state.volume_store().is_none() {
        return plain(
            "The agent is draining, but the sandbox cannot move, because the cluster has no volume store.",
        );
    }
    let constraints = Constraints::new(context).for_move(state, sandbox);
    let error = match context.store_status(agent) {
        StoreStatus::Unavailable(error) => error,
        _ if waits_for_store(state, &state.shape_of(&sandbox.spec), constraints) => {
            "no agent with capacity can use the volume store (see `sandkeeper agents list`)".to_owned()
        }
        _ => {
            return plain(
                "The agent is draining. The sandbox will move with its volumes when another agent has capacity.",
            );
        }
    };
    let at_deadline =
        if drain.terminate { " At the drain's deadline it is stopped, even if it cannot move." } else { "" };
    Some(Diagnosis {
        summary: format!("The agent is draining, but the sandbox cannot move now: {error}.{at_deadline}"),
        advice: vec![
            "make the volume store available; the drain then continues by itself".to_owned(),
            format!("or cancel the drain: sandkeeper agents uncordon {agent}"),
        ],
    })
}

fn terminating(state: &State, sandbox: &Sandbox) -> Diagnosis {
    let status = &sandbox.status;
    let holders = status.held.iter().map(|held| held.agent.to_string());
    let holders = holders.collect::<Vec<_>>().join(" and ");
    let summary = format!(
        "The sandbox is terminating ({}) and is not yet confirmed stopped on agent {holders}.",
        status.reason
    );
    let lost = status.held.iter().map(|held| &held.agent).find(|agent| state.is_lost(agent));
    let advice = match lost {
        Some(agent) => lost_agent_advice(state, agent),
        None => {
            format!("if this takes too long, kill it: sandkeeper terminate --id {} --grace 0s", sandbox.id)
        }
    };
    Diagnosis { summary, advice: vec![advice] }
}

fn stopping(state: &State, sandbox: &Sandbox) -> Diagnosis {
    let agents = sandbox.status.held.iter().map(|held| &held.agent);
    let agent = agents.clone().next().map_or("?", |agent| agent.as_str());
    let summary = format!("The sandbox is stopping and is not yet confirmed stopped on agent {agent}.");
    let kill = || {
        format!(
            "if this takes too long, kill it: sandkeeper stop {} --grace 0s",
            cli_name(&sandbox.spec.name)
        )
    };
    let lost = agents.clone().find(|agent| state.is_lost(agent));
    // `sandkeeper stop` terminates a sandbox without volumes.
    let advice = lost
        .map(|agent| lost_agent_advice(state, agent))
        .or_else(|| sandbox.spec.template.volumes.is_some().then(kill));
    Diagnosis { summary, advice: advice.into_iter().collect() }
}

fn failed(state: &State, sandbox: &Sandbox) -> Diagnosis {
    let status = &sandbox.status;
    let name = cli_name(&sandbox.spec.name);
    let reason = if status.reason.is_empty() { "reason unknown" } else { &status.reason };
    let how = if status.exit_code == Some(0) { "exited successfully" } else { "failed" };
    let mut summary = match &status.agent {
        Some(agent) => format!("The sandbox {how} on agent {agent}: {reason}."),
        None => format!("The sandbox {how}: {reason}."),
    };
    // It may have exited before it was reported running.
    let ran = status.ever_ran || status.exit_code.is_some();
    if status.agent.is_some() && !ran {
        summary.push_str(" It never ran.");
    }
    let mut advice = Vec::new();
    // A sandbox that never became ready may have logs too.
    if status.agent.is_some() {
        advice.push(format!("view its output: sandkeeper logs {name}"));
    }
    if status.is_recoverable() {
        let seconds = status.recovery_timeout_seconds;
        if let Some(Held { generation, agent, .. }) =
            status.held.iter().find(|held| state.is_lost(&held.agent))
        {
            let restart = format!(
                " It will restart when generation {generation} is confirmed stopped on agent {agent}."
            );
            summary.push_str(&restart);
            advice.push(lost_agent_advice(state, agent));
        } else {
            let restart = format!(" It will restart automatically {seconds} s after it stopped.");
            summary.push_str(&restart);
        }
    } else if state.has_kept_files(sandbox) {
        advice.push(format!("restart it with its kept files: sandkeeper start {name}"));
        advice.push(format!("restart it from its image, discarding them: sandkeeper reset {name}"));
    } else if sandbox.readable_layer().is_some() && state.can_keep_layer(sandbox) {
        advice.push(format!(
            "restart it with its files: sandkeeper stop {name} --keep-files; sandkeeper start {name}"
        ));
        advice.push(format!("restart it, discarding its files outside volumes: sandkeeper reset {name}"));
        advice.push(format!("free its name, deleting its files: sandkeeper terminate {name}"));
    } else if sandbox.spec.template.volumes.is_some() {
        advice.push(format!("restart it with its volumes: sandkeeper start {name}"));
        advice.push(format!("free its name, deleting its home and disk: sandkeeper terminate {name}"));
    } else {
        advice.push(format!("restart it, discarding the files that it wrote: sandkeeper reset {name}"));
        advice.push(format!("free its name: sandkeeper terminate {name}"));
    }
    Diagnosis { summary, advice }
}

fn lost(state: &State, sandbox: &Sandbox) -> Diagnosis {
    let status = &sandbox.status;
    let name = cli_name(&sandbox.spec.name);
    let agent = agent_name(sandbox);
    let bring_back = format!("bring agent {agent} back: sandboxes that still run there return to RUNNING");
    let flags = status.agent.as_ref().map_or("--fenced", |agent| state.removal_flags(agent));
    let restart = if state.has_kept_files(sandbox) { "start" } else { "reset" };
    let remove_agent = format!(
        "if the agent is permanently shut down, remove it and {restart} the sandbox: sandkeeper agents remove {agent} \
         {flags}; sandkeeper {restart} {name}"
    );
    // Without a lease, nothing stops the sandbox, however long its agent is silent.
    let recreated = status.is_recoverable() && status.lease.is_some();
    let unsaved = status.agent.as_ref().and_then(|agent| state.volume_without_fallback(sandbox, agent));
    if recreated && let Some(volume) = unsaved {
        let summary = format!(
            "Agent {agent} is not sending heartbeats. Volume {} has no checkpoint, so the sandbox can restart only there.",
            volume.name.short()
        );
        return Diagnosis { summary, advice: vec![bring_back, remove_agent] };
    }
    let paused = status.agent.as_ref().is_some_and(|agent| state.recovery_paused().contains(agent));
    let (then, advice) = match (recreated, paused) {
        (true, false) => {
            let seconds = status.lease.unwrap_or_default().max(status.recovery_timeout_seconds);
            let then =
                format!("The sandbox will restart on another agent after {seconds} s without a heartbeat");
            (then, vec![bring_back])
        }
        (true, true) => {
            let then = "Many agents were lost at the same time, so recovery is paused until they reconnect";
            let resume = format!(
                "if the agents themselves have failed, resume recovery: sandkeeper agents recover {agent}"
            );
            (then.to_owned(), vec![bring_back, resume])
        }
        (false, _) => (
            "The sandbox may still be running there, so it is not restarted elsewhere".to_owned(),
            vec![bring_back, remove_agent],
        ),
    };
    Diagnosis {
        summary: format!(
            "Agent {agent} is not sending heartbeats. {then}.{}",
            volumes::fallbacks(state, sandbox)
        ),
        advice,
    }
}

fn lost_agent_advice(state: &State, agent: &AgentId) -> String {
    let flags = state.removal_flags(agent);
    format!(
        "agent {agent} is lost; wait until it reconnects, or make sure that it is shut down and run: sandkeeper \
         agents remove {agent} {flags}"
    )
}

/// Formats a name as the command line accepts it.
fn cli_name(name: &SandboxName) -> String {
    if name.namespace == Label::default_name() {
        name.name.to_string()
    } else {
        format!("{} -n {}", name.name, name.namespace)
    }
}

/// The agent of the current generation, for a phase in which a sandbox always has one.
fn agent_name(sandbox: &Sandbox) -> &str {
    sandbox.status.agent.as_ref().map_or("?", AgentId::as_str)
}
