//! The parts of an explanation that concern volumes.

use super::{Diagnosis, cli_name};
use crate::spec::FailurePolicy;
use crate::state::{Sandbox, State, Volume};
use crate::values::ids::{AgentId, Label};
use crate::volume::VolumeKind;

/// Explains a PENDING sandbox that only one agent can take. None if that is not what it waits for.
pub(super) fn pinned(state: &State, sandbox: &Sandbox) -> Option<Diagnosis> {
    let (volume, agent) = first_pin(state, sandbox).filter(|_| sandbox.status.held.is_empty())?;
    let (why, advice) = why_pinned(state, volume, agent);
    let recovers = state.is_lost(agent)
        && sandbox.status.failure_policy == FailurePolicy::AutoRecreate
        && state.volume_without_fallback(sandbox, agent).is_none();
    let then = if recovers { " It will restart elsewhere after its recovery timeout." } else { "" };
    Some(Diagnosis { summary: format!("The sandbox is pending. {why}{then}"), advice })
}

/// Explains a PENDING sandbox whose volumes no agent with capacity can download.
pub(super) fn without_store() -> Diagnosis {
    Diagnosis {
        summary: "The sandbox is pending: no agent with capacity can use the volume store.".to_owned(),
        advice: vec![
            "give the agents access to the store; `sandkeeper agents list` marks those without it".to_owned(),
        ],
    }
}

pub(super) fn stopped(state: &State, sandbox: &Sandbox) -> Diagnosis {
    let name = cli_name(&sandbox.spec.name);
    let (summary, mut advice) = match state.saved_memory(sandbox) {
        Some(memory) => (
            format!(
                "The sandbox is suspended ({}). Its memory is saved for machine {}, and it has no allocation.",
                sandbox.status.reason,
                memory.machine_name()
            ),
            vec![
                format!("let it continue: sandkeeper resume {name}"),
                format!("or discard its memory and boot it: sandkeeper start {name} --cold"),
            ],
        ),
        None => ("The sandbox is stopped.".to_owned(), vec![format!("start it: sandkeeper start {name}")]),
    };
    let volumes = match first_pin(state, sandbox) {
        Some((volume, agent)) => {
            let (why, more) = why_pinned(state, volume, agent);
            advice.extend(more);
            format!(" {why}")
        }
        None if sandbox.spec.template.volumes.is_some() && !sandbox.status.is_saved() => {
            " Its volumes are saved, so it can start on any agent.".into()
        }
        None => String::new(),
    };
    Diagnosis { summary: summary + &volumes, advice }
}

/// Says with which data the sandbox would continue on another agent. Empty if it has no volumes.
pub(super) fn fallbacks(state: &State, sandbox: &Sandbox) -> String {
    let with_files = state.volumes_of(sandbox).filter(|volume| volume.name.kind != VolumeKind::Machine);
    let each: Vec<String> = with_files.map(|volume| volume.fallback(state.timeline())).collect();
    if each.is_empty() { String::new() } else { format!(" On another agent, {}.", each.join(", and ")) }
}

fn first_pin<'a>(state: &'a State, sandbox: &'a Sandbox) -> Option<(&'a Volume, &'a AgentId)> {
    state.volumes_of(sandbox).find_map(|volume| Some((volume, volume.pinned_to()?)))
}

/// A sentence on why a detached volume is still pinned, and what to do about it.
fn why_pinned(state: &State, volume: &Volume, agent: &AgentId) -> (String, Vec<String>) {
    let name = volume.name.short();
    let pinned = format!("Volume {name} is pinned to agent {agent}");
    let namespace = &volume.name.namespace;
    let flag = if *namespace == Label::default_name() { String::new() } else { format!(" -n {namespace}") };
    if state.is_lost(agent) {
        let unpin = format!(
            "or give up its copy ({}): sandkeeper volume unpin {name}{flag} --force",
            volume.fallback(state.timeline())
        );
        (format!("{pinned}, which is lost."), vec![format!("bring agent {agent} back"), unpin])
    } else if state.volume_store().is_none() {
        let advice = "to let volumes move, start the control nodes with --volume-store URL".to_owned();
        (format!("{pinned}, because the cluster has no volume store."), vec![advice])
    } else {
        let advice = format!("follow the upload: sandkeeper volume get {name}{flag}");
        (format!("{pinned} until its final checkpoint is recorded."), vec![advice])
    }
}
