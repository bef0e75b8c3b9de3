//! The index of what each namespace uses.

pub(super) mod meters;

use std::collections::BTreeSet;

use super::{Phase, State, Status};
use crate::access::Usage;
use crate::spec::SandboxSpec;
use crate::values::ids::Label;

/// How a sandbox counts towards the usage of its namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Counted {
    #[default]
    Absent,
    /// It holds nothing, and gets nothing until a caller asks or its quota admits it.
    AtRest,
    /// It is active, and waits for capacity.
    Queued,
    Active,
}

impl Counted {
    pub(super) fn from_status(status: &Status) -> Self {
        let is_down = matches!(status.phase, Phase::Stopped | Phase::Failed | Phase::Terminating);
        if (is_down && status.held.is_empty() && !status.is_recoverable()) || status.quota_need().is_some() {
            Self::AtRest
        } else if status.phase == Phase::Pending {
            Self::Queued
        } else {
            Self::Active
        }
    }
}

impl State {
    /// What a namespace uses.
    pub fn usage(&self, namespace: &Label) -> Usage {
        let of_sandboxes = self.usage.get(namespace).copied().unwrap_or_default();
        let all = Usage {
            storage_bytes: self.stored_in(namespace).bytes.saturating_add(self.blob_bytes(namespace)),
            ..of_sandboxes
        };
        self.quota_queues.get(namespace).map_or(all, |queue| queue.leave_out_of(all))
    }

    /// The namespaces that have a resource, a token, an SSH key or an egress policy. It scans most tables, but no sandboxes.
    pub fn namespaces(&self) -> BTreeSet<Label> {
        let all = (self.usage.keys().chain(self.volumes.stored.keys()).chain(self.catalog_namespaces()))
            .chain(self.templates.counts.keys())
            .chain(self.jobs.namespace_bytes.keys())
            .chain(self.tokens().filter_map(|token| token.spec.namespace.as_ref()))
            .chain(self.ssh().keys(None, None).map(|key| &key.namespace))
            .chain(self.access.egress.secrets.keys().map(|(namespace, _)| namespace))
            .chain(self.access.egress.policies.keys());
        all.cloned().collect()
    }

    /// `waiting` and `kept_bytes` are wrapping differences.
    pub(super) fn recount(
        &mut self,
        spec: &SandboxSpec,
        before: Counted,
        after: Counted,
        waiting: u64,
        kept_bytes: u64,
    ) {
        if before == after && waiting == 0 && kept_bytes == 0 {
            return;
        }
        let namespace = &spec.name.namespace;
        let resources = spec.template.resources;
        let devices = spec.template.options().device_count();
        // `entry` searches several times.
        let usage = match self.usage.get_mut(namespace) {
            Some(usage) => usage,
            None => self.usage.entry(namespace.clone()).or_default(),
        };
        usage.waiting = usage.waiting.wrapping_add(waiting);
        usage.kept_bytes = usage.kept_bytes.wrapping_add(kept_bytes);
        // A damaged snapshot may have any amounts, so the sums wrap.
        let count = |sum: &mut u64, amount: u64, counts: fn(Counted) -> bool| {
            let part = |counted| if counts(counted) { amount } else { 0 };
            *sum = sum.wrapping_sub(part(before)).wrapping_add(part(after));
        };
        let is_active = |counted| matches!(counted, Counted::Queued | Counted::Active);
        count(&mut usage.sandboxes, 1, |counted| counted != Counted::Absent);
        count(&mut usage.cpu_millis, resources.cpu_millis, is_active);
        count(&mut usage.memory_bytes, resources.memory_bytes, is_active);
        count(&mut usage.devices, devices, is_active);
        count(&mut usage.without_cpu, (resources.cpu_millis == 0).into(), is_active);
        count(&mut usage.without_memory, (resources.memory_bytes == 0).into(), is_active);
        count(&mut usage.instances, spec.template.is_warm().into(), is_active);
        if spec.template.is_one_off() {
            let is_placed = |counted| counted == Counted::Active;
            count(&mut usage.one_off_devices, devices, is_placed);
            count(&mut usage.one_off.slots, 1, is_placed);
            count(&mut usage.one_off.cpu_millis, resources.cpu_millis, is_placed);
            count(&mut usage.one_off.memory_bytes, resources.memory_bytes, is_placed);
        }
        if usage.sandboxes == 0 {
            self.usage.remove(namespace);
        }
    }
}
