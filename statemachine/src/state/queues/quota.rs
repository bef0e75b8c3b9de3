//! The index of the sandboxes that wait for their quota. Each namespace has a queue of its own.

use imbl::{OrdMap, OrdSet};

use crate::access::Usage;
use crate::state::{Sandbox, State};
use crate::status::wait::Need;
use crate::values::ids::{Label, Revision, SandboxId};
use crate::values::resources::Capacity;

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::state) struct QuotaQueue {
    /// Sandboxes in the order of their arrival.
    by_need: OrdMap<Need, OrdSet<(Revision, SandboxId)>>,
    /// The first sandbox of each need. A decision reads no others.
    heads: OrdMap<(Revision, SandboxId), Need>,
    /// The new sandboxes and their storage. They exist, but do not count towards the quota yet.
    sandboxes: u64,
    storage_bytes: u64,
}

impl QuotaQueue {
    pub(in crate::state) fn leave_out_of(&self, usage: Usage) -> Usage {
        usage.without(Capacity { slots: self.sandboxes, ..Capacity::default() }, self.storage_bytes)
    }

    fn change(&mut self, need: Need, place: (Revision, SandboxId), joins: bool) {
        let mut alike = self.by_need.remove(&need).unwrap_or_default();
        if let Some(head) = alike.get_min() {
            self.heads.remove(head);
        }
        if joins {
            alike.insert(place);
        } else {
            alike.remove(&place);
        }
        if let Some(head) = alike.get_min() {
            self.heads.insert(head.clone(), need);
            self.by_need.insert(need, alike);
        }
        // A damaged snapshot may have any amounts, so the sums wrap.
        let count = if joins { u64::wrapping_add } else { u64::wrapping_sub };
        self.sandboxes = count(self.sandboxes, need.is_new.into());
        self.storage_bytes = count(self.storage_bytes, need.storage_bytes);
    }
}

impl State {
    /// How many of the PENDING sandboxes wait for their quota.
    pub fn count_waiting_for_quota(&self) -> u64 {
        self.waiting_for_quota
    }

    /// The namespaces in which sandboxes wait for the quota.
    pub(crate) fn namespaces_at_quota(&self) -> impl Iterator<Item = &Label> {
        self.quota_queues.keys()
    }

    /// The first waiting sandbox of each need in a namespace, oldest first.
    pub(crate) fn quota_heads<'a>(
        &'a self,
        namespace: &Label,
    ) -> impl Iterator<Item = (&'a Sandbox, Need)> + use<'a> {
        let heads = self.quota_queues.get(namespace).into_iter().flat_map(|queue| &queue.heads);
        heads.map(|((_, id), need)| (self.indexed_sandbox(id), *need))
    }

    /// The number of distinct needs in a namespace's queue, once this one has joined.
    pub(crate) fn needs_with(&self, namespace: &Label, need: Need) -> usize {
        self.quota_queues
            .get(namespace)
            .map_or(1, |queue| queue.by_need.len() + usize::from(!queue.by_need.contains_key(&need)))
    }

    /// Moves a sandbox from one place in its namespace's queue to another.
    pub(in crate::state) fn requeue_for_quota(
        &mut self,
        id: &SandboxId,
        namespace: &Label,
        before: Option<(Revision, Need)>,
        after: Option<(Revision, Need)>,
    ) {
        let mut queue = self.quota_queues.remove(namespace).unwrap_or_default();
        if let Some((place, need)) = before {
            queue.change(need, (place, id.clone()), false);
            self.waiting_for_quota -= 1;
        }
        if let Some((place, need)) = after {
            queue.change(need, (place, id.clone()), true);
            self.waiting_for_quota += 1;
        }
        if !queue.heads.is_empty() {
            self.quota_queues.insert(namespace.clone(), queue);
        }
    }
}
