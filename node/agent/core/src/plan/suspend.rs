//! When a sandbox is frozen, saved or thawed, and when its idle time is counted.

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::spec::VolumeKind;
use sandkeeper_agent_base::table::{Freeze, IdleCount, Phase, Sandbox, Save};

use super::{Action, State};

/// Completes a plan: every sandbox that it changes is brought to the freeze state and the idle count that it needs.
pub(super) fn reconcile(mut actions: Vec<Action>, now: BootTime) -> Vec<Action> {
    let mut more = Vec::new();
    for action in &mut actions {
        if let Action::Put(sandbox) = action {
            more.extend(reconcile_freeze(sandbox));
            more.extend(reconcile_save(sandbox));
            more.extend(reconcile_idle_count(sandbox, now));
        }
    }
    actions.extend(more);
    actions
}

/// A sandbox that is being stopped is thawed too, because a shim of release 0.1.0 does not do that.
fn reconcile_freeze(sandbox: &mut Sandbox) -> Option<Action> {
    if matches!(sandbox.phase, Phase::Exited { .. } | Phase::Failed(_)) {
        sandbox.freeze = Freeze::default();
        sandbox.save = Save::NotStarted;
        return None;
    }
    // A guest that continued would change its disks, and the saved memory would no longer match them.
    if sandbox.save == Save::Started {
        return None;
    }
    let frozen = sandbox.freeze.wanted && sandbox.phase == Phase::Running;
    // A sandbox must not continue under rules that have been replaced.
    if !frozen && sandbox.phase == Phase::Running && sandbox.egress.is_outdated() {
        return None;
    }
    (sandbox.freeze.pending.is_none() && frozen != sandbox.freeze.frozen).then(|| begin(sandbox, frozen))
}

fn begin(sandbox: &mut Sandbox, frozen: bool) -> Action {
    sandbox.freeze.pending = Some(frozen);
    sandbox.save = Save::NotStarted;
    let spec = &sandbox.order.spec;
    Action::SetFrozen { sandbox_id: spec.sandbox_id.clone(), generation: spec.generation, frozen }
}

fn reconcile_save(sandbox: &mut Sandbox) -> Option<Action> {
    let spec = &sandbox.order.spec;
    let is_due = sandbox.phase == Phase::Running
        && sandbox.freeze == Freeze { wanted: true, frozen: true, pending: None }
        && sandbox.save == Save::NotStarted
        && spec.volume(VolumeKind::Machine).is_some();
    if !is_due {
        return None;
    }
    sandbox.save = Save::Started;
    Some(Action::Save { sandbox_id: spec.sandbox_id.clone(), generation: spec.generation })
}

fn reconcile_idle_count(sandbox: &mut Sandbox, now: BootTime) -> Option<Action> {
    let counts = sandbox.phase == Phase::Running && !sandbox.freeze.may_be_frozen();
    let timeout = sandbox.order.idle_timeout.filter(|_| counts);
    if timeout == sandbox.idle_count.map(|count| count.timeout) {
        return None;
    }
    sandbox.idle = false;
    sandbox.idle_count = timeout.map(|timeout| IdleCount { since: now, timeout });
    Some(Action::CountIdle { sandbox_id: sandbox.order.spec.sandbox_id.clone(), count: sandbox.idle_count })
}

/// The previous agent may have died during the freeze, so the freeze is repeated.
pub(super) fn found_frozen(state: &State, id: &str) -> Vec<Action> {
    let Some(mut sandbox) = state.table.get(id).cloned() else { return Vec::new() };
    if !matches!(sandbox.phase, Phase::Probing | Phase::Running) {
        return Vec::new();
    }
    sandbox.freeze.wanted = true;
    sandbox.freeze.frozen = true;
    let freeze = begin(&mut sandbox, true);
    vec![Action::Put(Box::new(sandbox)), freeze]
}

pub(super) fn frozen(state: &State, id: &str, generation: u64, frozen: bool) -> Vec<Action> {
    let found = state.table.get(id).filter(|sandbox| sandbox.order.spec.generation == generation);
    let Some(sandbox) = found else { return Vec::new() };
    let Some(asked) = sandbox.freeze.pending else { return Vec::new() };
    // A failed freeze is not retried here. The leader asks again, with back-off.
    let wanted = sandbox.freeze.wanted && asked == frozen;
    put_and_report(Sandbox { freeze: Freeze { wanted, frozen, pending: None }, ..sandbox.clone() })
}

pub(super) fn save_failed(state: &State, id: &str, generation: u64, reason: &str) -> Vec<Action> {
    match state.table.get(id) {
        Some(sandbox) if sandbox.order.spec.generation == generation && sandbox.save == Save::Started => {
            put_and_report(Sandbox { save: Save::Failed(reason.to_owned()), ..sandbox.clone() })
        }
        _ => Vec::new(),
    }
}

pub(super) fn idle(state: &State, id: &str, count: IdleCount, idle: bool) -> Vec<Action> {
    match state.table.get(id) {
        Some(sandbox) if sandbox.idle_count == Some(count) => {
            put_and_report(Sandbox { idle, ..sandbox.clone() })
        }
        // The count was stopped or restarted meanwhile.
        _ => Vec::new(),
    }
}

pub(super) fn put_and_report(sandbox: Sandbox) -> Vec<Action> {
    let report =
        Action::Report { sandbox_id: sandbox.order.spec.sandbox_id.clone(), generation: sandbox.generation };
    vec![Action::Put(Box::new(sandbox)), report]
}
