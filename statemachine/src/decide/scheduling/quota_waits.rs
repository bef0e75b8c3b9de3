//! Queues work that its namespace's quota does not admit yet, and admits it later.
//!
//! Such a sandbox is PENDING, uses none of the quota, and is in no queue for capacity. Once admitted, it counts like any
//! other, and may still have to wait for an agent.
//!
//! The oldest sandbox that fits is admitted first. So that small ones cannot starve a large one, the oldest of all blocks
//! the others if its caller waits for it, or if it will fit when the running jobs and builds have ended. Otherwise it may
//! depend on sandboxes that never end, and blocks for only a quarter of the time.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_vocabulary::nanos::SECOND;

use crate::access::Usage;
use crate::command::CreateSandbox;
use crate::draft::{Cause, Draft};
use crate::event::{Event, EventKind};
use crate::rejection::Rejection;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{Phase, Sandbox, State};
use crate::status::wait::{Need, Wait};
use crate::values::ids::{Label, SandboxId};
use crate::values::resources::Capacity;
use crate::version::WAITS_SINCE;
use crate::volume::VolumeKind;

/// The most distinct needs in the queue of a namespace. Each release in the namespace checks them all.
const MAX_NEEDS: usize = 256;
/// The budget of events for the admissions that follow a command. A larger command leaves them to housekeeping.
const ADMITTED_AT_ONCE: usize = 32;
/// A job that depends on other sandboxes blocks its queue in every fourth period of this length, in nanoseconds.
const BLOCKING_PERIOD: i64 = 30 * SECOND;

/// The wait of a sandbox that its quota does not admit yet.
pub(in crate::decide) struct QuotaWait {
    pub need: Need,
    pub reason: String,
}

impl Need {
    /// What an existing sandbox with this spec needs in order to start again.
    pub(in crate::decide) fn to_start(spec: &SharedSpec) -> Self {
        let devices = Some(spec.options().device_count()).filter(|count| *count > 0);
        Self { is_new: false, resources: spec.resources, devices, storage_bytes: 0 }
    }
}

impl State {
    /// The quota that a new sandbox with this spec needs. Its volumes must exist.
    fn need_of(&self, spec: &SharedSpec) -> Need {
        let owned = spec.mounts().iter().filter(|mount| mount.kind != VolumeKind::Named);
        let sizes = owned.filter_map(|mount| Some(self.volume(&mount.volume)?.size_bytes));
        Need { is_new: true, storage_bytes: sizes.sum(), ..Need::to_start(spec) }
    }

    /// Why a sandbox with this need is in its namespace's queue.
    pub(in crate::decide) fn why_not_admitted(&self, namespace: &Label, need: Need, usage: &Usage) -> String {
        match self.quota(namespace).and_then(|quota| quota.objection_to(need, usage)) {
            Some(objection) => format!("the namespace is at its quota: {objection}"),
            None => "older work of the namespace waits for the quota".to_owned(),
        }
    }
}

impl Draft {
    /// Whether the oldest sandbox of a namespace's queue goes before all others.
    fn has_blocking_head(&self, namespace: &Label, usage: &Usage) -> bool {
        let Some((head, need)) = self.state().quota_heads(namespace).next() else { return false };
        let period = (self.next_time().0 - head.created.0) / BLOCKING_PERIOD;
        let blocks_regardless = head.status.undo().is_some() || period % 4 == 1;
        let lasting = if blocks_regardless {
            Usage::default()
        } else {
            usage.without(usage.one_off, 0).without_devices(usage.one_off_devices)
        };
        self.state().quota(namespace).unwrap_or_default().admits(need, &lasting)
    }

    /// The sandbox that a namespace with this usage would admit next.
    fn next_admitted(&self, namespace: &Label, usage: &Usage) -> Option<(&Sandbox, Need)> {
        let quota = self.state().quota(namespace).unwrap_or_default();
        let candidates = if self.has_blocking_head(namespace, usage) { 1 } else { MAX_NEEDS };
        self.state().quota_heads(namespace).take(candidates).find(|(_, need)| quota.admits(*need, usage))
    }

    fn may_wait_for_quota(&self, create: &CreateSandbox) -> bool {
        let spec = &create.spec.template;
        let is_one_off = spec.is_one_off() && create.wait.is_some();
        (is_one_off || create.queue.is_some()) && self.state().cluster_version() >= WAITS_SINCE
    }

    /// Like [`Self::quota_wait`], for a create whose volumes exist. None also if it is not one that waits.
    pub(in crate::decide) fn quota_wait_of(
        &self,
        create: &CreateSandbox,
        spec: &SharedSpec,
    ) -> Result<Option<QuotaWait>, Rejection> {
        if !self.may_wait_for_quota(create) {
            return Ok(None);
        }
        let need = self.state().need_of(spec);
        let namespace = &create.spec.name.namespace;
        match self.quota_wait(namespace, need, need.storage_bytes)? {
            Some(QuotaWait { reason: why, .. }) if create.queue == Some(0) => {
                Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
            }
            wait => Ok(wait),
        }
    }

    /// Whether a create would wait for its quota if it became a sandbox like `model`.
    pub(in crate::decide) fn would_wait_for_quota(&self, create: &CreateSandbox, model: &Sandbox) -> bool {
        self.may_wait_for_quota(create) && {
            let need = self.state().need_of(&model.spec.template);
            matches!(self.quota_wait(&create.spec.name.namespace, need, 0), Ok(Some(_)))
        }
    }

    /// The wait of a sandbox, if its quota does not admit it yet. The namespace's storage includes `own_bytes` of it
    /// already. Fails if it can never fit, or the queue is full.
    pub(in crate::decide) fn quota_wait(
        &self,
        namespace: &Label,
        need: Need,
        own_bytes: u64,
    ) -> Result<Option<QuotaWait>, Rejection> {
        let state = self.state();
        let Some(quota) = state.quota(namespace) else { return Ok(None) };
        let usage = state.usage(namespace).without(Capacity::default(), own_bytes);
        let why = match quota.objection_to(need, &usage) {
            None if !self.has_blocking_head(namespace, &usage) => return Ok(None),
            Some(objection) if objection.is_permanent() => objection.to_string(),
            _ if state.needs_with(namespace, need) > MAX_NEEDS => {
                format!(
                    "sandboxes of {MAX_NEEDS} different sizes wait for its quota already; try again later"
                )
            }
            _ => {
                return Ok(Some(QuotaWait { need, reason: state.why_not_admitted(namespace, need, &usage) }));
            }
        };
        Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
    }

    /// Admits sandboxes to the quota that the events from index `first` on have freed.
    pub(in crate::decide) fn admit_to_freed_quota(&mut self, first: usize) -> Vec<SandboxId> {
        let events = &self.events()[first..];
        if self.state().count_waiting_for_quota() == 0 || events.len() > ADMITTED_AT_ONCE {
            return Vec::new();
        }
        let namespaces: BTreeSet<_> = events.iter().filter_map(frees_quota_of).cloned().collect();
        self.admit_waiting(namespaces, ADMITTED_AT_ONCE)
    }

    /// Admits the sandboxes that fit, within a budget of events, and returns them.
    pub(in crate::decide) fn admit_waiting(
        &mut self,
        namespaces: impl IntoIterator<Item = Label>,
        mut budget: usize,
    ) -> Vec<SandboxId> {
        let mut admitted = Vec::new();
        for namespace in namespaces {
            while budget > 0
                && let Some((next, _)) = self.next_admitted(&namespace, &self.state().usage(&namespace))
                && self.has_queue_for(&next.spec)
            {
                let next = next.clone();
                let wait = Wait { quota: None, undo: next.status.undo() };
                let kind = EventKind::SandboxQueued { wait, until: next.status.wait_until };
                self.push_sandbox(
                    &mut Cause::leader(),
                    &next,
                    kind,
                    "its quota has admitted it, and it needs an agent",
                );
                budget = budget.saturating_sub(next.event_weight());
                admitted.push(next.id.clone());
            }
        }
        admitted
    }

    /// The namespaces whose warm instances keep a sandbox waiting for the quota, each with the instances that must still be
    /// terminated for it.
    pub(in crate::decide) fn instances_blocking_quota(&self) -> BTreeMap<Label, Vec<Sandbox>> {
        let state = self.state();
        let mut instances: BTreeMap<&Label, Vec<&Sandbox>> =
            state.namespaces_at_quota().map(|namespace| (namespace, Vec::new())).collect();
        if instances.keys().any(|namespace| state.usage(namespace).instances > 0) {
            for instance in state.agents_with_instances().flat_map(|agent| state.instances_on(agent)) {
                instances.entry(&instance.spec.name.namespace).and_modify(|own| own.push(instance));
            }
        }
        let without = |usage: Usage, instance: &Sandbox| {
            let need = state.need_of(&instance.spec.template);
            usage
                .without(Capacity::of(need.resources), need.storage_bytes)
                .without_devices(need.devices.unwrap_or(0))
        };
        let in_the_way = instances.into_iter().filter_map(|(namespace, mut own)| {
            let quota = state.quota(namespace)?;
            let mut usage = state.usage(namespace);
            let least = own.iter().copied().fold(usage, without);
            let Some((_, need)) = self.next_admitted(namespace, &least) else {
                // New instances would take what the jobs free.
                return self.has_blocking_head(namespace, &least).then(|| (namespace.clone(), Vec::new()));
            };
            own.sort_by_key(|instance| instance.status.phase != Phase::Terminating);
            let mut victims = Vec::new();
            for instance in own {
                if quota.admits(need, &usage) {
                    break;
                }
                usage = without(usage, instance);
                victims.push(instance.clone());
            }
            Some((namespace.clone(), victims))
        });
        in_the_way.collect()
    }
}

/// The namespace in which an event may have freed quota. Housekeeping notices the rarer causes, such as a raised quota.
fn frees_quota_of(event: &Event) -> Option<&Label> {
    let frees = matches!(
        event.kind,
        EventKind::SandboxRemoved { .. }
            | EventKind::SandboxFailed { .. }
            | EventKind::SandboxStopped
            | EventKind::SandboxSaved { .. }
    );
    event.header.subject.sandbox.as_ref().filter(|_| frees).map(|(_, name)| &name.namespace)
}
