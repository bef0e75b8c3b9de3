//! Keeps a large sandbox from starving behind small ones.
//!
//! When an agent frees too little for the sandbox whose turn it is, that sandbox *holds* the agent: smaller ones get only
//! what it will not need. A hold leaves capacity idle, so it is bounded in three ways. A pool has one at a time. It has a
//! time limit. A pause follows it, however it has ended, so that holds take at most 1 / (agents + 3) of the pool's time.
//!
//! Holds are not replicated. A new leader starts one at the next release.

use std::collections::BTreeSet;

use sandkeeper_vocabulary::nanos::SECOND;

use crate::context::{DecisionContext, Hold};
use crate::draft::Draft;
use crate::placement::{Constraints, Preference, fits_without, is_too_full, place_on};
use crate::state::{Agent, Phase, Sandbox};
use crate::values::ids::{AgentId, Label, Timestamp};
use crate::version::WAITS_SINCE;

/// The limit of a hold that depends on older sandboxes, which may never end.
const SHORT_HOLD: i64 = 30 * SECOND;
/// The limit of a hold that depends only on work that ends by itself, and on sandboxes that have overtaken the holder.
const LONG_HOLD: i64 = 600 * SECOND;
/// A pool with one agent pauses this many times as long as the hold has lasted.
const PAUSE_FACTOR: i64 = 3;

impl Draft {
    /// Starts a hold on one of the agents that have freed capacity, in each of their pools that may have one.
    pub(in crate::decide) fn hold_freed(
        &self,
        freed: &BTreeSet<AgentId>,
        pools: &BTreeSet<Label>,
        context: &mut dyn DecisionContext,
    ) {
        for pool in pools {
            if let Some(hold) = self.next_hold(freed, pool, context) {
                let mut reservations = context.reservations().cloned().unwrap_or_default();
                reservations.holds.insert(pool.clone(), hold);
                context.keep_reservations(reservations);
            }
        }
    }

    fn next_hold(
        &self,
        freed: &BTreeSet<AgentId>,
        pool: &Label,
        context: &dyn DecisionContext,
    ) -> Option<Hold> {
        let state = self.state();
        let now = self.next_time();
        let last = context.reservations()?.holds.get(pool);
        if state.cluster_version() < WAITS_SINCE
            || last.is_some_and(|last| last.holder(state).is_some() || now < self.end_of_pause(pool, last))
        {
            return None;
        }
        let agent = freed.iter().filter_map(|id| state.agent(id)).find(|agent| agent.spec.pool == *pool)?;
        let heads: BTreeSet<_> = state.queue_heads(pool).collect();
        let preferred = Preference { constraints: Constraints::new(context), ..Preference::default() };
        let (sandbox, _) = heads
            .iter()
            .filter_map(|head| state.sandbox(&head.id))
            .map(|head| (head, state.shape_of(&head.spec)))
            .take_while(|(_, shape)| place_on(state, freed, shape, preferred, None).is_none())
            .filter(|(head, shape)| {
                head.status.held.is_empty()
                    && !head.spec.template.is_warm()
                    && is_too_full(state, agent, shape)
            })
            // The oldest goes first, but neither one namespace nor one hopeless sandbox gets every hold.
            .min_by_key(|(head, _)| {
                let namespace = &head.spec.name.namespace;
                let queued = head.status.queued;
                (last.map(|last| (last.namespace == *namespace, queued <= last.queued)), queued)
            })?;
        Some(Hold {
            agent: agent.spec.agent_id.clone(),
            sandbox: sandbox.id.clone(),
            namespace: sandbox.spec.name.namespace.clone(),
            queued: sandbox.status.queued,
            since: now,
            seen: now,
            until: Some(now.plus(self.limit_of_hold(agent, sandbox))),
        })
    }

    fn limit_of_hold(&self, agent: &Agent, holder: &Sandbox) -> i64 {
        let state = self.state();
        let end = self.next_time().plus(LONG_HOLD);
        let leaving = state.held_by(&agent.spec.agent_id).filter_map(|(other, generation)| {
            let spec = &other.spec.template;
            let status = &other.status;
            let leaves = spec.is_one_off()
                || spec.is_warm()
                || matches!(status.phase, Phase::Stopping | Phase::Terminating)
                || other.end_time().is_some_and(|time| time <= end)
                || status.queued > holder.status.queued;
            (leaves && generation == status.generation).then_some(other)
        });
        let shape = state.shape_of(&holder.spec);
        if fits_without(state, agent, leaving, &shape, Constraints::default()) {
            LONG_HOLD
        } else {
            SHORT_HOLD
        }
    }

    fn end_of_pause(&self, pool: &Label, hold: &Hold) -> Timestamp {
        let pool = self.state().pool(pool);
        let agents = (pool.agents - pool.unavailable).max(1) as i64;
        hold.seen.plus((hold.seen.0 - hold.since.0).min(LONG_HOLD) * PAUSE_FACTOR / agents)
    }

    /// Ends the holds that have reached their limit or lost their agent.
    pub(in crate::decide) fn review_holds(&self, context: &mut dyn DecisionContext) {
        let Some(mut reservations) =
            context.reservations().filter(|reservations| !reservations.holds.is_empty()).cloned()
        else {
            return;
        };
        let state = self.state();
        let now = self.next_time();
        for (pool, mut hold) in std::mem::take(&mut reservations.holds) {
            let Some(agent) = state.agent(&hold.agent).filter(|agent| agent.spec.pool == pool) else {
                continue;
            };
            let is_in_force = hold.holder(state).is_some();
            if is_in_force {
                hold.seen = now;
            }
            hold.until = hold.until.filter(|until| is_in_force && now < *until && agent.schedulable());
            reservations.holds.insert(pool, hold);
        }
        context.keep_reservations(reservations);
    }
}
