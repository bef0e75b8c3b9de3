//! Time-driven work: expiry, capacity timeouts, pruning of requests and results, and warm pools.

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::templates::Budget;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::MAX_HOUSEKEEPING_EVENTS;
use crate::state::Sandbox;
use crate::status::cause::CauseKind;
use crate::status::legacy_reasons::EXPIRED;
use crate::values::ids::{AgentId, Timestamp};

/// The most requests that one event prunes: a few milliseconds of work on every replica.
const PRUNED_AT_ONCE: u32 = 1_000;
/// Replaces [`PRUNED_AT_ONCE`] above [`LARGE_TABLE`] requests, so that pruning keeps up with any rate that fills it.
const PRUNED_FROM_LARGE_TABLE: u32 = 3_000;
const LARGE_TABLE: usize = 4_000_000;

impl Draft {
    pub(super) fn run_housekeeping(&mut self, context: &mut dyn DecisionContext) -> Outcome {
        let cause = &mut Cause::leader();
        let now = self.next_time();
        let pool_budget = Budget::for_draft(self);
        let mut events_left = MAX_HOUSEKEEPING_EVENTS;
        let lost: Vec<AgentId> = self.state().unsettled().take(events_left).cloned().collect();
        for agent in lost {
            events_left -= self.lose_sandboxes(cause, &agent, events_left);
        }
        let overdue = self.state().lost_work().filter(|(_, deadline)| *deadline <= now).take(events_left);
        for sandbox in overdue.map(|(sandbox, _)| sandbox.clone()).collect::<Vec<_>>() {
            // This fails its job or build.
            self.push_consequences(cause, &sandbox);
            events_left -= 1;
        }
        let expired: Vec<Sandbox> = self.state().expired(now).take(events_left).cloned().collect();
        for sandbox in expired {
            if events_left == 0 {
                break;
            }
            events_left = events_left.saturating_sub(sandbox.event_weight());
            let has_time_left = sandbox.spec.template.lifetime_end.is_none_or(|end| end > now);
            let is_due = |time: Option<Timestamp>| time.is_some_and(|time| time <= now);
            match sandbox.possible_pause().filter(|_| has_time_left) {
                _ if is_due(sandbox.stop_time()) && !is_due(sandbox.end_time()) => {
                    let reason = "it has run for the maximum lifetime of its quota";
                    self.keep_layer_if_wanted(cause, &sandbox);
                    self.push_sandbox(cause, &sandbox, EventKind::SandboxStopping { grace: None }, reason);
                }
                Some(policy) => self.pause_expired(cause, &sandbox, policy.action),
                None => self.terminate(cause, &sandbox, None, CauseKind::Expired.with(EXPIRED)),
            }
        }
        let added = self.recover_pinned(events_left);
        events_left = events_left.saturating_sub(added);
        let added = self.recover_layers(events_left);
        events_left = events_left.saturating_sub(added);
        let timed_out: Vec<Sandbox> = self.state().waited_too_long(now).take(events_left).cloned().collect();
        let mut budget = events_left;
        for sandbox in timed_out {
            if budget == 0 {
                break;
            }
            // An undone request has up to two more events.
            budget = budget.saturating_sub(sandbox.event_weight() + sandbox.status.undo().map_or(0, |_| 2));
            self.end_wait(cause, &sandbox);
        }
        let at_quota = self.rotated(self.state().namespaces_at_quota().cloned().collect());
        self.admit_waiting(at_quota, budget);
        self.review_holds(context);
        self.delete_expired_jobs(now);
        self.delete_expired_logins(now);
        self.remove_useless_instances(&pool_budget);
        let contested = self.advance_drains(events_left, context);
        let state = self.state();
        if state.requests.first_expired(now).is_some() || state.first_expired_stream(now).is_some() {
            let limit =
                if state.requests.len() > LARGE_TABLE { PRUNED_FROM_LARGE_TABLE } else { PRUNED_AT_ONCE };
            let kind = EventKind::RequestsPruned { until: now, limit };
            self.push(cause, Subject::default(), 0, kind, String::new());
        }
        if !self.state().nobody_waits() {
            self.allocate_remaining(context);
        }
        self.adjust_pools(pool_budget, contested, context);
        Outcome::Done
    }
}
