//! Plans runtime results and timeouts.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::table::{Kill, Order, Phase, Sandbox, StartFailure};
use sandkeeper_agent_runtimes::readiness::ProbeFailure;

use super::{Action, State};

pub(super) fn created(
    state: &State,
    order: &Order,
    result: &Result<(), StartFailure>,
    now: BootTime,
) -> Vec<Action> {
    let id = &order.spec.sandbox_id;
    let Some(sandbox) = state.table.get(id) else { return Vec::new() };
    let report = Action::Report { sandbox_id: id.clone(), generation: sandbox.generation };
    match (&sandbox.phase, result) {
        (Phase::Creating { late: true }, Ok(())) => {
            fail(sandbox, format!("did not start within {}", time_to_start(sandbox)))
        }
        (Phase::Creating { late: false }, Ok(())) => {
            let probed = order.spec.readiness.is_some();
            let phase = if probed { Phase::Probing } else { Phase::Running };
            let started =
                Sandbox { guarded: order.lease, waits_for: String::new(), ..sandbox.in_phase(phase) };
            let mut actions = vec![Action::Put(Box::new(started))];
            let Order { expires_at, lease, .. } = sandbox.order;
            if (expires_at, lease) != (order.expires_at, order.lease) {
                // An update arrived while it was starting with the old terms.
                actions.push(Action::Instruct { sandbox_id: id.clone(), expires_at, lease });
            }
            if probed {
                actions.push(Action::Probe { order: sandbox.order.clone(), until: sandbox.start_by });
            }
            actions.push(report);
            actions
        }
        (Phase::Creating { late }, Err(failure)) => {
            let mut failure = failure.clone();
            if *late {
                // The start has timed out, so no other host may retry it.
                failure.elsewhere = false;
                failure.reason =
                    format!("did not start within {}: {}", time_to_start(sandbox), failure.reason);
            }
            vec![Action::Put(Box::new(sandbox.in_phase(Phase::Failed(failure)))), report]
        }
        (Phase::Stopping { creating: true, ended, next }, Ok(())) => {
            let stopping = Phase::Stopping { creating: false, ended: *ended, next: next.clone() };
            let remove = Action::Remove { sandbox_id: id.clone(), grace: sandbox.grace(), shut_down: false };
            vec![Action::Put(Box::new(sandbox.in_phase(stopping))), remove]
        }
        (Phase::Stopping { creating: true, .. }, Err(_)) => gone(id, sandbox, now),
        // Its exit arrived first.
        _ => Vec::new(),
    }
}

fn time_to_start(sandbox: &Sandbox) -> String {
    sandbox
        .order
        .spec
        .start_timeout
        .map_or_else(|| "the start timeout".to_owned(), |timeout| format!("{timeout:?}"))
}

/// Stops a workload that is evicted, or whose start has failed. Its record stays, so that users can read its log.
fn fail(sandbox: &Sandbox, failure: String) -> Vec<Action> {
    let sandbox_id = sandbox.order.spec.sandbox_id.clone();
    let generation = sandbox.generation;
    let ending = sandbox.in_phase(Phase::Ending { failure: Some(failure) });
    vec![
        Action::Put(Box::new(ending)),
        Action::End { sandbox_id: sandbox_id.clone(), grace: sandbox.grace() },
        Action::Report { sandbox_id, generation },
    ]
}

pub(super) fn evict(state: &State, id: &str, generation: u64, reason: &str) -> Vec<Action> {
    let found = state.table.get(id).filter(|sandbox| sandbox.order.spec.generation == generation);
    let Some(sandbox) = found else { return Vec::new() };
    let grace = Some(Duration::ZERO);
    let hurried = Sandbox { grace, ..sandbox.clone() };
    match sandbox.phase {
        Phase::Probing | Phase::Running => {
            fail(&Sandbox { kill: Some(Kill::Evicted), ..hurried }, reason.to_owned())
        }
        // It keeps its reason, and loses the rest of its grace period.
        Phase::Ending { .. } | Phase::Stopping { creating: false, .. } if sandbox.grace != grace => {
            vec![Action::Put(Box::new(hurried)), Action::End { sandbox_id: id.to_owned(), grace }]
        }
        _ => Vec::new(),
    }
}

pub(super) fn waits(state: &State, id: &str, generation: u64, waits_for: &str) -> Vec<Action> {
    match state.table.get(id) {
        Some(sandbox)
            if sandbox.order.spec.generation == generation
                && (matches!(sandbox.phase, Phase::Creating { .. } | Phase::Probing)
                    || sandbox.repeats_probe()) =>
        {
            let waits = Sandbox { waits_for: waits_for.to_owned(), ..sandbox.clone() };
            vec![Action::Put(Box::new(waits)), Action::Report { sandbox_id: id.to_owned(), generation }]
        }
        _ => Vec::new(),
    }
}

pub(super) fn probed(
    state: &State,
    id: &str,
    generation: u64,
    result: &Result<(), ProbeFailure>,
) -> Vec<Action> {
    match state.table.get(id) {
        Some(sandbox) if sandbox.phase == Phase::Probing && sandbox.order.spec.generation == generation => {
            let Err(failure) = result else {
                let running = Sandbox { waits_for: String::new(), ..sandbox.in_phase(Phase::Running) };
                let report = Action::Report { sandbox_id: id.to_owned(), generation: sandbox.generation };
                return vec![Action::Put(Box::new(running)), report];
            };
            fail(sandbox, failure.reason.clone())
        }
        _ => Vec::new(),
    }
}

pub(super) fn exited(state: &State, id: &str, exit: &Ended) -> Vec<Action> {
    let Some(sandbox) = state.table.get(id) else { return Vec::new() };
    let reason = exit.status_reason(&sandbox.order.spec);
    let (exit_code, reason) = match &sandbox.phase {
        // The agent stopped it, so its exit code is meaningless.
        Phase::Ending { failure: Some(failure) } => (None, failure.clone()),
        Phase::Probing => (exit.exit_code, format!("{reason} before it became ready")),
        Phase::Creating { .. } | Phase::Running | Phase::Ending { failure: None } => (exit.exit_code, reason),
        // It is being removed, and will be reported as absent.
        Phase::Stopping { .. } | Phase::Exited { .. } | Phase::Failed(_) => return Vec::new(),
    };
    let expired = sandbox.expired || exit.expired;
    // The agent was already stopping any other sandbox, so that one must not be resumed.
    let saved_memory = exit.memory_to_resume().filter(|_| sandbox.phase == Phase::Running);
    let phase = Phase::Exited { exit_code, reason, saved_memory };
    let by_kernel = if exit.is_eviction(&sandbox.order.spec) { Kill::Evicted } else { Kill::OutOfMemory };
    let kill = sandbox.kill.or((exit.out_of_memory && exit_code.is_some()).then_some(by_kernel));
    let exited = Sandbox { expired, kill, lease_over: exit.lease_over, ..sandbox.in_phase(phase) };
    let report = Action::Report { sandbox_id: id.to_owned(), generation: sandbox.generation };
    vec![Action::Put(Box::new(exited)), report]
}

/// Only now may a leader rely on the lease, because the guard enforces it even if this agent dies.
pub(super) fn instructed(state: &State, id: &str, lease: Option<LeaseTerms>) -> Vec<Action> {
    match state.table.get(id) {
        // Newer terms may be on their way to the guard.
        Some(sandbox) if sandbox.order.lease == lease && sandbox.guarded != lease => {
            let generation = sandbox.generation;
            let guarded = Sandbox { guarded: lease, ..sandbox.clone() };
            vec![Action::Put(Box::new(guarded)), Action::Report { sandbox_id: id.to_owned(), generation }]
        }
        _ => Vec::new(),
    }
}

pub(super) fn adopted(state: &State, id: &str, cluster_id: &str) -> Vec<Action> {
    let Some(sandbox) = state.table.get(id) else { return Vec::new() };
    let mut labelled = sandbox.clone();
    cluster_id.clone_into(&mut Arc::make_mut(&mut labelled.order.spec).cluster_id);
    let report = Action::Report { sandbox_id: id.to_owned(), generation: sandbox.generation };
    vec![Action::Put(Box::new(labelled)), report]
}

pub(super) fn removed(state: &State, id: &str, now: BootTime) -> Vec<Action> {
    match state.table.get(id) {
        Some(sandbox) if matches!(sandbox.phase, Phase::Stopping { creating: false, .. }) => {
            gone(id, sandbox, now)
        }
        _ => Vec::new(),
    }
}

/// After `sandbox` is removed, starts the next generation if one is waiting.
fn gone(id: &str, sandbox: &Sandbox, now: BootTime) -> Vec<Action> {
    let report = |generation| Action::Report { sandbox_id: id.to_owned(), generation };
    match sandbox.next() {
        None => vec![Action::Drop { sandbox_id: id.to_owned() }, report(sandbox.generation)],
        Some(next) => vec![
            Action::Put(Box::new(Sandbox::starting(next.clone(), now))),
            Action::Create(next.clone()),
            report(sandbox.generation),
            report(next.spec.generation),
        ],
    }
}

pub(super) fn tick(state: &State, now: BootTime) -> Vec<Action> {
    let mut actions = Vec::new();
    for id in state.table.overdue(now) {
        let sandbox = state.table.get(id).expect("a deadline is kept only for a sandbox in the table");
        let sandbox_id = id.to_owned();
        if matches!(sandbox.phase, Phase::Creating { .. }) {
            // It is marked as failed only when the runtime call returns.
            actions.push(Action::Put(Box::new(sandbox.in_phase(Phase::Creating { late: true }))));
            actions.push(Action::GiveUp { sandbox_id });
            continue;
        }
        let ending = Sandbox { expired: true, ..sandbox.in_phase(Phase::Ending { failure: None }) };
        actions.push(Action::Put(Box::new(ending)));
        actions.push(Action::End { sandbox_id: sandbox_id.clone(), grace: sandbox.grace() });
        actions.push(Action::Report { sandbox_id, generation: sandbox.generation });
    }
    actions
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::capacity::Capacity;
    use sandkeeper_agent_base::spec::SandboxSpec;

    use super::super::tests::fresh_state;
    use super::*;

    /// The phase after a start has failed through the host's fault.
    fn reported(late: bool) -> Phase {
        let spec = Arc::new(SandboxSpec { sandbox_id: "a".to_owned(), ..SandboxSpec::default() });
        let order =
            Order { spec, expires_at: None, expire_time: None, lease: None, heard: None, idle_timeout: None };
        let mut state = fresh_state(Capacity { slots: 1, cpu_millis: 0, memory_bytes: 0 });
        state.table.put(Sandbox::creating(order.clone()).in_phase(Phase::Creating { late }));
        let failure =
            StartFailure { reason: "the disk is full".to_owned(), elsewhere: true, ..Default::default() };
        match created(&state, &order, &Err(failure), BootTime(0)).remove(0) {
            Action::Put(sandbox) => sandbox.phase,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn a_timed_out_start_is_not_retried_elsewhere() {
        let failure = |reason: &str, elsewhere| {
            Phase::Failed(StartFailure { reason: reason.to_owned(), elsewhere, ..Default::default() })
        };
        assert_eq!(reported(false), failure("the disk is full", true));
        assert_eq!(
            reported(true),
            failure("did not start within the start timeout: the disk is full", false)
        );
    }
}
