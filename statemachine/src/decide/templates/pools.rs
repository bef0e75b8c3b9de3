//! Keeps the warm pools at their targets, as part of housekeeping.

use std::collections::BTreeSet;

use sandkeeper_vocabulary::nanos::SECOND;

use super::create_of;
use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::limits::{
    MAX_ADOPTION_BYTES, MAX_HOUSEKEEPING_EVENTS, MAX_PLACEMENT_CHECKS, MAX_REASON_BYTES, bounded,
};
use crate::placement::{Constraints, fits_after_evictions, instances_to_evict};
use crate::rejection::Rejection;
use crate::spec::FailurePolicy;
use crate::spec::named_template::{Backoff, Blocked, TemplateChange, TemplateName};
use crate::spec::shared_spec::{TemplateOrigin, TemplateStart};
use crate::state::{NamedTemplate, Phase, PoolSize, Readiness, Sandbox};
use crate::values::ids::{Label, SandboxName};
use crate::values::text_map::Labels;

/// The most instances of one template that start at the same time.
const MAX_STARTING: u32 = 32;
/// The start timeout of an instance whose template has none. It turns a probe that never passes into a failure.
pub(super) const DEFAULT_START_TIMEOUT: i64 = 600 * SECOND;
/// The back-off doubles from one second up to this.
const MAX_BACKOFF: i64 = 300 * SECOND;
/// Failures are no longer consecutive if this much time has passed since the last back-off.
const FAILURE_SERIES_TIMEOUT: i64 = 900 * SECOND;
/// The failure of an instance that has run this long begins a new series.
const HEALTHY_UPTIME: i64 = 60 * SECOND;
/// How often the starting point rotates among templates or waiting sandboxes, in case one pass cannot reach all.
const ROTATION_PERIOD: i64 = SECOND / 10;

/// The remaining budget of one housekeeping command.
pub(in crate::decide) struct Budget {
    max_events: usize,
    max_bytes: usize,
    /// How many more pairs of a shape and an agent may be checked.
    checks: usize,
}

impl Budget {
    /// For a command that begins with the draft as it is now.
    pub(in crate::decide) fn for_draft(draft: &Draft) -> Self {
        Self {
            max_events: draft.len() + MAX_HOUSEKEEPING_EVENTS,
            max_bytes: draft.encoded_bytes() + MAX_ADOPTION_BYTES / 2,
            checks: MAX_PLACEMENT_CHECKS / 10,
        }
    }

    fn is_spent(&self, draft: &Draft) -> bool {
        draft.len() >= self.max_events || draft.encoded_bytes() >= self.max_bytes
    }
}

impl Draft {
    /// Terminates the instances that can never be claimed.
    pub(in crate::decide) fn remove_useless_instances(&mut self, budget: &Budget) {
        while !budget.is_spent(self) && self.state().unconfirmed_restore().is_none() {
            let useless = self.state().useless_instances().take(MAX_STARTING as usize);
            let useless: Vec<_> = useless.map(|(instance, reason)| (instance.clone(), reason)).collect();
            if useless.is_empty() {
                return;
            }
            for (instance, reason) in &useless {
                self.discard(instance, reason);
            }
        }
    }

    /// Frees capacity and quota for waiting sandboxes, and then moves each pool towards its target. Nothing is started in the
    /// `contested` agent pools.
    pub(in crate::decide) fn adjust_pools(
        &mut self,
        mut budget: Budget,
        mut contested: BTreeSet<Label>,
        context: &mut dyn DecisionContext,
    ) {
        // Until a restore is confirmed, agents may run sandboxes that the state does not have.
        if self.state().unconfirmed_restore().is_some() {
            return;
        }
        contested.append(&mut self.give_way_to_waiting(&budget, Constraints::new(context)));
        let in_the_way = self.instances_blocking_quota();
        for instance in in_the_way.values().flatten() {
            if !budget.is_spent(self) {
                self.discard(instance, "another sandbox needs its quota");
            }
        }
        let state = self.state();
        let now = self.next_time();
        let is_off_target = |template: &&NamedTemplate| {
            let PoolSize { ready, starting } = state.pool_size(template);
            ready + starting != template.target(now) || state.lacks_golden_instance(template)
        };
        let due = state.active_templates().into_iter().filter(is_off_target);
        let due = due.map(|template| template.name.clone()).collect();
        for name in self.rotated(due) {
            let Some(template) = self.state().template(&name).cloned() else { continue };
            self.shrink(&template, &budget);
            if !contested.contains(&template.spec.instance.template.pool)
                && !in_the_way.contains_key(&name.namespace)
            {
                self.fill(&template, &mut budget, context);
            }
        }
    }

    /// Terminates instances for the waiting sandboxes that would fit without them. Returns the agent pools in which such
    /// sandboxes wait, where new instances would take the freed capacity.
    fn give_way_to_waiting(&mut self, budget: &Budget, constraints: Constraints<'_>) -> BTreeSet<Label> {
        let state = self.state();
        let mut contested = BTreeSet::new();
        if !state.has_warm_instances() {
            return contested;
        }
        let pools = state.waiting_pools();
        let heads =
            pools.iter().flat_map(|pool| state.queue_heads(pool)).filter_map(|head| state.sandbox(&head.id));
        // A sandbox that was reset gets the capacity of its own previous generation.
        let heads = heads.filter(|head| !head.spec.template.is_warm() && head.status.held.is_empty());
        let shapes = heads.map(|head| state.shape_of(&head.spec)).collect();
        let cost = state.warm_allocation_count();
        let mut checks = budget.checks;
        for shape in self.rotated(shapes) {
            if checks == 0 || budget.is_spent(self) {
                break;
            }
            checks = checks.saturating_sub(cost);
            let head_is_served = fits_after_evictions(self.state(), &shape, constraints);
            if !head_is_served {
                let Some(victims) = instances_to_evict(self.state(), &shape, constraints, true) else {
                    continue;
                };
                self.evict(&victims);
            }
            // Each terminating sandbox may free capacity for one more queued sandbox.
            while self.state().queued_alike(&shape) as u64 > self.state().count_in(Phase::Terminating)
                && !budget.is_spent(self)
                && checks > 0
                && let Some(victims) = instances_to_evict(self.state(), &shape, constraints, false)
            {
                checks = checks.saturating_sub(cost);
                self.evict(&victims);
            }
            contested.insert(shape.pool);
        }
        contested
    }

    /// Terminates instances whose capacity another sandbox needs.
    pub(in crate::decide) fn evict(&mut self, instances: &[Sandbox]) {
        for instance in instances {
            self.discard(instance, "another sandbox needs its capacity");
        }
    }

    /// Replaces a warm instance that fails its readiness probe. One that was claimed meanwhile is left alone.
    pub(in crate::decide) fn handle_not_ready(&mut self, instance: &Sandbox, reason: &str) {
        if instance.spec.template.is_warm() && instance.status.phase == Phase::Running {
            let reason = bounded(format!("it is no longer ready: {reason}"), MAX_REASON_BYTES);
            self.discard(instance, &reason);
            self.back_off(instance, &reason);
        }
    }

    /// Kills an instance at once, because it has no user data.
    fn discard(&mut self, instance: &Sandbox, reason: &str) {
        if self.state().sandbox(&instance.id).is_some_and(|now| now.status.phase != Phase::Terminating) {
            self.terminate(&mut Cause::leader(), instance, Some(0), reason);
        }
    }

    fn shrink(&mut self, template: &NamedTemplate, budget: &Budget) {
        let state = self.state();
        let PoolSize { ready, starting } = self.state().pool_size(template);
        let excess = (ready + starting).saturating_sub(template.target(self.next_time())) as usize;
        let instances =
            state.instances(template, Readiness::Starting).chain(state.instances(template, Readiness::Ready));
        for instance in instances.take(excess).cloned().collect::<Vec<_>>() {
            if !budget.is_spent(self) {
                self.discard(&instance, "its pool has more instances than it needs");
            }
        }
    }

    fn fill(&mut self, template: &NamedTemplate, budget: &mut Budget, context: &mut dyn DecisionContext) {
        let now = self.next_time();
        let PoolSize { ready, starting } = self.state().pool_size(template);
        let at_once = match recent_backoff(template, self) {
            Some(backoff) if now < backoff.until => return,
            // After a failure, each instance that becomes ready allows one more.
            Some(_) => MAX_STARTING.min(ready + 1),
            None => MAX_STARTING,
        };
        let starts_golden =
            self.state().lacks_golden_instance(template) && !budget.is_spent(self) && budget.checks > 0;
        if starts_golden && let Err(rejection) = self.start_instance(template, TemplateStart::Golden, context)
        {
            budget.checks = budget.checks.saturating_sub(self.state().agent_count());
            self.record_blocked(&template.name, &rejection);
        }
        if self.waits_for_snapshot(template) {
            return;
        }
        let missing = template.target(now).saturating_sub(ready + starting);
        for _ in 0..missing.min(at_once.saturating_sub(starting)) {
            if budget.is_spent(self) || budget.checks == 0 {
                return;
            }
            if let Err(rejection) = self.start_instance(template, TemplateStart::Warm, context) {
                budget.checks = budget.checks.saturating_sub(self.state().agent_count());
                if self.state().has_only_outdated_instances(template) && !needs_capacity(&rejection) {
                    // Terminating the outdated instances would not help, and would leave the pool empty.
                    let reason = format!("cannot start a warm instance: {rejection}");
                    return self.record_failure(template, false, reason);
                }
                if self.state().outdated_instances(template).next().is_some() {
                    return self.discard_half_of_outdated(template, budget);
                }
                return self.record_blocked(&template.name, &rejection);
            }
        }
    }

    /// Terminates half of the outdated instances, when a new one cannot start beside them. The
    /// others serve claims until the replacements of those are ready.
    fn discard_half_of_outdated(&mut self, template: &NamedTemplate, budget: &Budget) {
        let state = self.state();
        let is_leaving = |instance: &Sandbox| {
            let origin = instance.spec.template.origin.as_ref();
            instance.status.phase == Phase::Terminating
                && origin.is_some_and(|origin| origin.template_name(&instance.spec.name) == template.name)
        };
        let agents = state.agents_with_instances().filter(|agent| agent.schedulable());
        if agents.flat_map(|agent| state.instances_on(agent)).any(is_leaving)
            || state.pool_size(template).starting > 0
        {
            return;
        }
        let outdated: Vec<_> = state.outdated_instances(template).cloned().collect();
        for instance in outdated.iter().take(outdated.len().div_ceil(2).min(MAX_STARTING as usize)) {
            if !budget.is_spent(self) {
                self.discard(instance, "it is outdated");
            }
        }
    }

    fn start_instance(
        &mut self,
        template: &NamedTemplate,
        start: TemplateStart,
        context: &mut dyn DecisionContext,
    ) -> Result<(), Rejection> {
        let TemplateName { namespace, name } = template.name.clone();
        let own_name = format!("{name}-{:08x}", context.new_uuid().as_u128() as u32).parse();
        let own_name =
            own_name.map_err(|_| Rejection::invalid("ref.name", "is too long for the names of instances"))?;
        let mut create =
            create_of(&template.spec, SandboxName { namespace: namespace.clone(), name: own_name });
        // These apply from the claim on.
        create.labels = Labels::new();
        create.expiry = None;
        create.failure_policy = FailurePolicy::Manual;
        create.spec.lifecycle.start_timeout.get_or_insert(DEFAULT_START_TIMEOUT);
        create.spec.template_mut().origin =
            Some(TemplateOrigin { name, namespace: None, version: template.version, start });
        if start == TemplateStart::Golden {
            // It needs a machine volume, even if it has no other.
            create.volumes.get_or_insert_default();
        }
        self.charged_to(&namespace, |draft| {
            draft.restore_or_boot(&mut Cause::leader(), template, &create, context)
        })
        .map(drop)
    }

    /// Records why no instance can be created, unless the same kind of obstacle is recorded already.
    fn record_blocked(&mut self, name: &TemplateName, rejection: &Rejection) {
        let known = self.state().template(name).and_then(|template| template.blocked.as_ref());
        if known.is_none_or(|known| known.code != rejection.code()) {
            let reason = bounded(format!("cannot start a warm instance: {rejection}"), MAX_REASON_BYTES);
            let blocked = Blocked { code: rejection.code().into(), reason };
            self.push_template(&mut Cause::leader(), name, TemplateChange::Blocked(blocked));
        }
    }

    /// Backs off if a sandbox that has failed is a current warm instance. Failures during a back-off count once.
    pub(in crate::decide) fn back_off(&mut self, failed: &Sandbox, reason: &str) {
        let Some(origin) = failed.spec.template.origin.as_ref().filter(|_| failed.spec.template.is_warm())
        else {
            return;
        };
        let name = origin.template_name(&failed.spec.name);
        let Some(template) = self.state().template(&name).filter(|now| now.version == origin.version) else {
            return;
        };
        let template = template.clone();
        let now = self.next_time();
        let was_healthy = failed.status.running_since.is_some_and(|since| since.plus(HEALTHY_UPTIME) <= now);
        let what = if failed.status.ever_ran { "stopped running" } else { "failed" };
        self.record_failure(&template, was_healthy, format!("a warm instance {what}: {reason}"));
    }

    /// `was_healthy`: the failure begins a new series.
    fn record_failure(&mut self, template: &NamedTemplate, was_healthy: bool, reason: String) {
        let now = self.next_time();
        let failures = match recent_backoff(template, self) {
            Some(backoff) if now < backoff.until => return,
            Some(backoff) if !was_healthy => backoff.failures.saturating_add(1),
            _ => 1,
        };
        let until = now.plus(MAX_BACKOFF.min(SECOND << (failures - 1).min(16)));
        let reason = bounded(reason, MAX_REASON_BYTES);
        self.push_template(
            &mut Cause::leader(),
            &template.name,
            TemplateChange::InstanceFailed(Backoff { failures, until, reason }),
        );
    }

    /// Rotates a list by the time, so that a spent budget does not always hit the same items.
    pub(in crate::decide) fn rotated<T>(&self, mut items: Vec<T>) -> Vec<T> {
        let turn =
            usize::try_from(self.next_time().0 / ROTATION_PERIOD).unwrap_or(0).checked_rem(items.len());
        items.rotate_left(turn.unwrap_or(0));
        items
    }
}

fn recent_backoff<'a>(template: &'a NamedTemplate, draft: &Draft) -> Option<&'a Backoff> {
    template.backoff.as_ref().filter(|backoff| draft.next_time() < backoff.until.plus(FAILURE_SERIES_TIMEOUT))
}

/// Whether an instance could start if others gave up their capacity or their quota.
fn needs_capacity(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::NoCapacity(shortage) => {
            shortage.agents
                > shortage.unavailable
                    + shortage.labels
                    + shortage.runtime
                    + shortage.small
                    + shortage.network
        }
        Rejection::QuotaExceeded { .. } | Rejection::TooManyVolumes(_) | Rejection::TooMuchKept => true,
        _ => false,
    }
}
