//! The metrics of templates and their warm pools. Users choose template names, so no label has one.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use sandkeeper_statemachine::{Event, EventKind, State, TemplateStart, Timestamp};

use crate::labels::{Number, Numbers, OneLabel, set};

const HIT: OneLabel = OneLabel { name: "result", value: "hit" };
const MISS: OneLabel = OneLabel { name: "result", value: "miss" };
const CUSTOMIZED: OneLabel = OneLabel { name: "result", value: "customized" };

pub struct TemplateMetrics {
    claims: Family<OneLabel, Counter>,
    pool_misses: Counter,
    claim_seconds: Family<OneLabel, Histogram>,
    // These are computed at each scrape.
    templates: Number,
    backing_off: Number,
    instances: Numbers,
    target: Number,
}

impl Default for TemplateMetrics {
    fn default() -> Self {
        let claims = Family::<OneLabel, Counter>::default();
        // A rate needs a sample from before the first increment.
        for result in [HIT, MISS, CUSTOMIZED] {
            claims.get_or_create(&result).inc_by(0);
        }
        // 0.5 ms to 4 min: from a claim to a cold start with an image pull.
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(0.0005, 2.0, 20));
        Self {
            claims,
            pool_misses: Counter::default(),
            claim_seconds: Family::new_with_constructor(buckets),
            templates: Number::default(),
            backing_off: Number::default(),
            instances: Numbers::default(),
            target: Number::default(),
        }
    }
}

impl TemplateMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        to.register("claims", "Creates from a template, by result", self.claims.clone());
        let help = "Creates from a template with a pool that found no warm instance";
        to.register("warm_pool_misses", help, self.pool_misses.clone());
        let help = "Time from the arrival of a create from a template until its sandbox runs";
        to.register("claim_seconds", help, self.claim_seconds.clone());
        to.register("templates", "Templates in the state", self.templates.clone());
        to.register(
            "templates_backing_off",
            "Templates whose pool cannot be filled",
            self.backing_off.clone(),
        );
        to.register(
            "warm_instances",
            "Unclaimed instances of all templates, by state",
            self.instances.clone(),
        );
        to.register("warm_instances_target", "Warm instances that the leader aims for", self.target.clone());
    }

    /// Counts an applied event.
    pub fn count(&self, event: &Event, state: &State) {
        let (EventKind::SandboxCreated(created) | EventKind::SandboxClaimed(created)) = &event.kind else {
            return;
        };
        let Some(origin) = &created.spec.template.origin else { return };
        let result = match origin.start {
            TemplateStart::Claimed => HIT,
            TemplateStart::Missed => MISS,
            TemplateStart::Customized => CUSTOMIZED,
            _ => return,
        };
        if origin.start == TemplateStart::Missed
            && let Some((_, name)) = &event.header.subject.sandbox
            && state.origin_has_pool(origin, name)
        {
            self.pool_misses.inc();
        }
        self.claims.get_or_create(&result).inc();
    }

    /// Records how long a create from a template took.
    pub fn observe(&self, was_warm: bool, time: Duration) {
        let start = OneLabel { name: "start", value: if was_warm { "warm" } else { "cold" } };
        self.claim_seconds.get_or_create(&start).observe(time.as_secs_f64());
    }

    pub(crate) fn compute(&self, state: &State, now: Timestamp) {
        let mut ready = 0;
        let mut starting = 0;
        let mut target = 0;
        let mut backing_off = 0;
        for pool in state.templates_with_pools().map(|template| state.pool_status(template, now)) {
            ready += u64::from(pool.ready);
            starting += u64::from(pool.starting);
            target += u64::from(pool.target);
            backing_off += u64::from(pool.ready < pool.target && !pool.problem.is_empty());
        }
        self.templates.set(state.templates().len() as u64);
        self.backing_off.set(backing_off);
        set(&self.instances, "state", "ready", ready);
        set(&self.instances, "state", "starting", starting);
        self.target.set(target);
    }
}
