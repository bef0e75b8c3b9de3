//! Plans commands: fencing first, then the request.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::spec::Size;
use sandkeeper_agent_base::table::{Order, Phase, Sandbox};
use sandkeeper_failpoints::{Bug, planted};

use super::{
    Action, Body, Command, Origin, PlanSource, Refusal, RefusalKind, State, Subject, Update, admission,
};

/// The actions for a command.
pub(super) fn plan(state: &State, command: &Command, now: BootTime) -> Vec<Action> {
    let Some(session) = state.fence.sessions.get(&command.session) else {
        // The session has ended. Its leader cannot receive a response, and assumes nothing without one.
        return Vec::new();
    };
    if !session.welcomed {
        let reason = "the control node sent a command before its welcome".to_owned();
        return vec![Action::Close { session: command.session, reason }];
    }
    if command.sequence <= session.processed {
        let reason = format!("command {} arrived after command {}", command.sequence, session.processed);
        return vec![Action::Close { session: command.session, reason }];
    }
    let mut actions = vec![Action::Processed { session: command.session, sequence: command.sequence }];
    match fence(state, command) {
        Fenced::Refused(refusal) => actions.push(Action::Refuse(refusal)),
        Fenced::Ignored => {}
        Fenced::Obeyed => {
            if command.term > state.fence.term {
                actions.push(Action::RaiseTerm { term: command.term });
            }
            if command.session != state.fence.obeyed {
                actions.push(Action::Obey { session: command.session });
            }
            actions.extend(keep_layer(&command.body));
            actions.extend(obey(state, command, now));
        }
    }
    actions
}

enum Fenced {
    Obeyed,
    Refused(Refusal),
    Ignored,
}

fn fence(state: &State, command: &Command) -> Fenced {
    if planted(Bug::NoFence) {
        return Fenced::Obeyed;
    }
    let ours = &state.fence.incarnation;
    if command.incarnation != *ours {
        let reason = format!(
            "the command is for start {} of ledger {}, but this is start {} of ledger {}",
            command.incarnation.start, command.incarnation.ledger_id, ours.start, ours.ledger_id
        );
        return Fenced::Refused(refusal(state, command, RefusalKind::WrongIncarnation, reason));
    }
    // Term 0 has no leader, and only a leader may send commands.
    if command.term < state.fence.term || command.term == 0 {
        let reason = format!("term {} is stale: the agent has seen term {}", command.term, state.fence.term);
        return Fenced::Refused(refusal(state, command, RefusalKind::StaleTerm, reason));
    }
    if command.term == state.fence.term && command.session < state.fence.obeyed {
        // A term has one leader, so this is an older session with the same node.
        return Fenced::Ignored;
    }
    Fenced::Obeyed
}

fn refusal(state: &State, command: &Command, kind: RefusalKind, reason: String) -> Refusal {
    let Subject { sandbox_id, generation } = command.body.subject();
    Refusal {
        session: command.session,
        term: state.fence.term.max(if kind == RefusalKind::WrongIncarnation { 0 } else { command.term }),
        sequence: command.sequence,
        sandbox_id: sandbox_id.to_owned(),
        generation,
        kind,
        reason,
    }
}

/// Protects the layer that a command names, before the removal of any generation that uses it.
fn keep_layer(body: &Body) -> Option<Action> {
    let generation = match body {
        Body::Create(order) => order.spec.layer_generation,
        Body::Terminate { kept_layer, .. } => *kept_layer,
        _ => None,
    }?;
    Some(Action::KeepLayer { sandbox_id: body.subject().sandbox_id.to_owned(), generation })
}

fn obey(state: &State, command: &Command, now: BootTime) -> Vec<Action> {
    match &command.body {
        Body::Create(order) => create(state, command, order, now),
        Body::Unusable { reason, .. } => {
            vec![Action::Refuse(refusal(state, command, RefusalKind::Admission, reason.clone()))]
        }
        Body::Terminate { sandbox_id, generation, grace, shut_down, .. } => terminate(
            state,
            command,
            sandbox_id,
            *generation,
            Ending { grace: *grace, shut_down: *shut_down },
        ),
        Body::Update(terms) => update(state, command, terms),
        Body::Adopt { sandbox_id, generation } => adopt(state, command, sandbox_id, *generation),
        Body::Inventory => vec![Action::Inventory { session: command.session }],
        Body::Summary { named } => vec![Action::Summary { session: command.session, named: named.clone() }],
        Body::LayerPlan(plan) => vec![Action::ApplyLayerPlan(plan.clone())],
        Body::VolumePlan(plan) => {
            let Command { session, term, sequence, .. } = *command;
            vec![Action::ApplyVolumePlan {
                source: PlanSource { session, term, sequence },
                plan: plan.clone(),
            }]
        }
    }
}

/// Refuses any command for a sandbox that is not our cluster's.
fn not_ours(state: &State, command: &Command, sandbox: &Sandbox) -> Option<Vec<Action>> {
    let whose = match state.fence.origin(&sandbox.order.spec.cluster_id) {
        Origin::Ours => return None,
        Origin::Unlabelled => "is unmanaged; adopt it first",
        Origin::Other => "belongs to another cluster",
    };
    let reason = format!("sandbox {} on this agent {whose}", sandbox.order.spec.sandbox_id);
    let kind = match command.body {
        Body::Create(_) => RefusalKind::Admission,
        _ => RefusalKind::NotOurs,
    };
    Some(vec![Action::Refuse(refusal(state, command, kind, reason))])
}

fn adopt(state: &State, command: &Command, id: &str, generation: u64) -> Vec<Action> {
    let found = state.table.get(id).filter(|sandbox| sandbox.generation == generation);
    let label = found.map(|sandbox| state.fence.origin(&sandbox.order.spec.cluster_id));
    match (found, label, &state.fence.cluster_id) {
        (Some(_), Some(Origin::Unlabelled), Some(cluster_id)) => {
            vec![Action::Adopt { sandbox_id: id.to_owned(), cluster_id: cluster_id.clone() }]
        }
        (Some(sandbox), Some(Origin::Other), _) => not_ours(state, command, sandbox).unwrap_or_default(),
        _ => vec![Action::Report { sandbox_id: id.to_owned(), generation }],
    }
}

fn stale_generation(state: &State, command: &Command, known: u64) -> Vec<Action> {
    let generation = command.body.subject().generation;
    let reason = format!("generation {generation} is stale: the agent has generation {known}");
    vec![Action::Refuse(refusal(state, command, RefusalKind::StaleGeneration, reason))]
}

fn create(state: &State, command: &Command, order: &Order, now: BootTime) -> Vec<Action> {
    let id = &order.spec.sandbox_id;
    let generation = order.spec.generation;
    let report = |generation| Action::Report { sandbox_id: id.clone(), generation };
    let known = state.table.get(id);
    if let Some(sandbox) = known {
        if let Some(refused) = not_ours(state, command, sandbox) {
            return refused;
        }
        let newest = sandbox.next().map_or(sandbox.generation, |next| next.spec.generation);
        if generation < newest {
            return stale_generation(state, command, newest);
        }
        if generation == newest {
            // A duplicate create only reports the current state.
            return vec![report(generation)];
        }
    }
    if let Some(reason) = admission::obstacle(state, order) {
        return vec![Action::Refuse(refusal(state, command, RefusalKind::Admission, reason))];
    }
    let start = || {
        vec![
            Action::Put(Box::new(Sandbox::starting(order.clone(), now))),
            Action::Create(order.clone()),
            report(generation),
        ]
    };
    // Two generations never run at once: an older one is gone before this one starts.
    let Some(older) = known else { return start() };
    if matches!(older.phase, Phase::Failed(_)) {
        return start();
    }
    let mut actions = stop(older, older.generation, Some(order.clone()), Ending::default());
    actions.extend([report(older.generation), report(generation)]);
    actions
}

/// How a sandbox's processes end. See [`Body::Terminate`].
#[derive(Clone, Copy, Default)]
struct Ending {
    grace: Option<Duration>,
    shut_down: bool,
}

fn terminate(state: &State, command: &Command, id: &str, generation: u64, ending: Ending) -> Vec<Action> {
    let report = Action::Report { sandbox_id: id.to_owned(), generation };
    let Some(sandbox) = state.table.get(id) else { return vec![report] };
    if let Some(refused) = not_ours(state, command, sandbox) {
        return refused;
    }
    let next = sandbox.next().filter(|next| next.spec.generation > generation);
    if generation < sandbox.generation || (generation == sandbox.generation && next.is_some()) {
        // That generation is gone, or is being replaced by a higher one that this command does not cover.
        return vec![report];
    }
    if matches!(sandbox.phase, Phase::Failed(_)) {
        return vec![Action::Drop { sandbox_id: id.to_owned() }, report];
    }
    // Terminating generation n covers lower ones, so it is not "absent" until they are gone.
    let mut actions = stop(sandbox, generation, next.cloned(), ending);
    actions.push(report);
    actions
}

/// Starts or continues the removal of `sandbox`, reported as `generation` from now on. Then `next` starts.
fn stop(sandbox: &Sandbox, generation: u64, next: Option<Order>, ending: Ending) -> Vec<Action> {
    let grace = ending.grace;
    let shut_down = ending.shut_down && matches!(sandbox.phase, Phase::Probing | Phase::Running);
    let sandbox_id = sandbox.order.spec.sandbox_id.clone();
    let (creating, ended, begun) = match sandbox.phase {
        // The removal begins when the start has returned.
        Phase::Creating { .. } => (true, false, true),
        Phase::Stopping { creating, ended, .. } => (creating, ended, true),
        Phase::Exited { .. } => (false, true, false),
        Phase::Probing | Phase::Running | Phase::Ending { .. } | Phase::Failed(_) => (false, false, false),
    };
    let stopping = sandbox.in_phase(Phase::Stopping { creating, ended, next });
    let stopping = Sandbox { generation, grace: grace.or(sandbox.grace), ..stopping };
    let then = match (&sandbox.phase, grace) {
        (Phase::Creating { late: false }, _) => Some(Action::GiveUp { sandbox_id }),
        // It is already stopping, and its grace period is shortened.
        (Phase::Stopping { creating: false, .. }, Some(_)) => Some(Action::End { sandbox_id, grace }),
        _ if begun => None,
        _ => Some(Action::Remove { sandbox_id, grace: stopping.grace(), shut_down }),
    };
    let mut actions = vec![Action::Put(Box::new(stopping))];
    actions.extend(then);
    actions
}

fn update(state: &State, command: &Command, terms: &Update) -> Vec<Action> {
    let Update { generation, expires_at, expire_time, lease, idle_timeout, frozen, .. } = *terms;
    let id = terms.sandbox_id.as_str();
    let apply = |order: &mut Order| {
        order.expires_at = expires_at;
        order.expire_time = expire_time;
        order.lease = lease;
        order.idle_timeout = idle_timeout;
        let mut size = Size { reservation: terms.reservation, ..order.spec.size() };
        if let Some(limits) = terms.limits {
            size.cpu_millis = limits.cpu_millis;
            size.memory_bytes = limits.memory_bytes;
        }
        if size != order.spec.size() {
            Arc::make_mut(&mut order.spec).set_size(size);
        }
    };
    let report = Action::Report { sandbox_id: id.to_owned(), generation };
    let Some(sandbox) = state.table.get(id) else { return vec![report] };
    if let Some(refused) = not_ours(state, command, sandbox) {
        return refused;
    }
    let mut changed = sandbox.clone();
    // The generation that waits for this one has not started, so only its order changes.
    if let Phase::Stopping { next: Some(next), .. } = &mut changed.phase
        && next.spec.generation == generation
    {
        apply(next);
        if let Some(plan) = &terms.egress_plan {
            Arc::make_mut(&mut next.spec).egress_plan = Some(plan.clone());
        }
        return vec![Action::Put(Box::new(changed)), report];
    }
    if generation < sandbox.generation {
        return stale_generation(state, command, sandbox.generation);
    }
    if generation > sandbox.generation {
        return vec![report];
    }
    apply(&mut changed.order);
    changed.freeze.wanted = frozen;
    changed.keep_probing = terms.keep_probing;
    changed.egress.wanted = terms.egress_plan.clone().or(changed.egress.wanted);
    let mut actions = vec![Action::Put(Box::new(changed))];
    // A sandbox that is still starting gets the new terms when its start returns.
    if matches!(sandbox.phase, Phase::Probing | Phase::Running) {
        actions.push(Action::Instruct { sandbox_id: id.to_owned(), expires_at, lease });
    }
    actions.push(report);
    actions
}
