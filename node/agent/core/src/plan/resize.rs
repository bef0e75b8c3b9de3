//! When a sandbox gets new limits or a new reservation. Admission counts them as soon as the leader has sent them.

use std::sync::Arc;

use sandkeeper_agent_base::spec::Size;
use sandkeeper_agent_base::table::{Phase, Sandbox};

use super::{Action, State};

/// Completes a plan: every sandbox that it changes gets the size of its spec. One resize runs at a time.
pub(super) fn reconcile(mut actions: Vec<Action>) -> Vec<Action> {
    let mut more = Vec::new();
    for action in &mut actions {
        if let Action::Put(sandbox) = action
            && matches!(sandbox.phase, Phase::Probing | Phase::Running)
            && !sandbox.is_resizing
            && sandbox.size != sandbox.order.spec.size()
        {
            sandbox.is_resizing = true;
            more.push(Action::Resize(Arc::clone(&sandbox.order.spec)));
        }
    }
    actions.extend(more);
    actions
}

pub(super) fn ended(state: &State, id: &str, generation: u64, size: Option<Size>) -> Vec<Action> {
    let found = state.table.get(id).filter(|sandbox| sandbox.order.spec.generation == generation);
    // A failed attempt may have changed some limits, so it is repeated even for the old ones.
    let ended =
        |sandbox: &Sandbox| Sandbox { size: size.unwrap_or_default(), is_resizing: false, ..sandbox.clone() };
    found.map(|sandbox| Action::Put(Box::new(ended(sandbox)))).into_iter().collect()
}
