//! When a sandbox gets new egress rules.

use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_base::table::{Phase, Sandbox};

use super::suspend::put_and_report;
use super::{Action, State};

/// Completes a plan: every sandbox that it changes gets its newest rules. One change runs at a time.
pub(super) fn reconcile(mut actions: Vec<Action>) -> Vec<Action> {
    let mut more = Vec::new();
    for action in &mut actions {
        if let Action::Put(sandbox) = action {
            more.extend(begin_change(sandbox));
        }
    }
    actions.extend(more);
    actions
}

/// Takes the sandbox's newest rules if they are due, and marks their change as in progress.
fn begin_change(sandbox: &mut Sandbox) -> Option<Action> {
    let spec = &sandbox.order.spec;
    let egress = &mut sandbox.egress;
    let has_ended = matches!(sandbox.phase, Phase::Exited { .. } | Phase::Failed(_));
    // The host's network has no filter, so rules for it are never confirmed.
    if has_ended || spec.network == NetworkMode::Host || egress.is_changing {
        return None;
    }
    let plan = egress.wanted.take()?;
    egress.is_changing = plan.digest != egress.enforced;
    egress.is_changing.then(|| Action::SetEgress {
        sandbox_id: spec.sandbox_id.clone(),
        generation: spec.generation,
        plan,
    })
}

pub(super) fn enforced(state: &State, id: &str, generation: u64, digest: u64) -> Vec<Action> {
    let found = state.table.get(id).filter(|sandbox| sandbox.order.spec.generation == generation);
    let Some(mut sandbox) = found.cloned() else { return Vec::new() };
    sandbox.egress.enforced = digest;
    sandbox.egress.is_changing = false;
    put_and_report(sandbox)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sandkeeper_agent_base::boottime::BootTime;
    use sandkeeper_agent_base::spec::{EgressPlan, SandboxSpec};
    use sandkeeper_agent_base::table::Order;

    use super::*;

    /// Plans a change of `sandbox`, and returns what the runtime is told.
    fn step(sandbox: &mut Sandbox, wanted: Option<u64>) -> Vec<String> {
        if let Some(digest) = wanted {
            sandbox.egress.wanted = Some(EgressPlan { digest, ..EgressPlan::default() });
        }
        let put = vec![Action::Put(Box::new(sandbox.clone()))];
        let mut actions = reconcile(crate::plan::suspend::reconcile(put, BootTime(0))).into_iter();
        let Some(Action::Put(changed)) = actions.next() else { panic!() };
        *sandbox = *changed;
        actions.map(|action| action.to_string()).collect()
    }

    #[test]
    fn changes_wait_for_each_other_and_a_thaw_waits_for_them() {
        let spec = Arc::new(SandboxSpec {
            sandbox_id: "a".into(),
            network: NetworkMode::Bridge,
            ..SandboxSpec::default()
        });
        let order =
            Order { spec, expires_at: None, expire_time: None, lease: None, heard: None, idle_timeout: None };
        let mut sandbox = Sandbox::creating(order);
        assert_eq!(step(&mut sandbox, Some(2)), ["runtime: give a the egress rules 2"]);
        sandbox.phase = Phase::Running;
        sandbox.freeze.frozen = true;
        assert!(step(&mut sandbox, Some(3)).is_empty() && step(&mut sandbox, Some(4)).is_empty());
        sandbox.egress.enforced = 2;
        sandbox.egress.is_changing = false;
        assert_eq!(step(&mut sandbox, None), ["runtime: give a the egress rules 4"]);
        assert!(sandbox.egress.is_outdated());
        sandbox.egress.enforced = 4;
        sandbox.egress.is_changing = false;
        assert_eq!(step(&mut sandbox, Some(4)), ["runtime: thaw a"]);
        assert!(!sandbox.egress.is_outdated());
    }
}
