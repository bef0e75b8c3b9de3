//! The queues of sandboxes that wait for capacity. Each shape has one, in which namespaces take turns.

pub(super) mod quota;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use super::{Sandbox, State, Volume};
use crate::spec::SandboxSpec;
use crate::spec::shared_spec::Shape;
use crate::values::ids::{Label, Revision, SandboxId, Timestamp};
use crate::version::TEAMS_SINCE;
use crate::volume::VolumeKind;

/// Sandboxes with the same key fit on the same agents.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueKey {
    /// Its list of volumes is empty unless one is pinned. Such a sandbox has a queue of its own, and blocks no other.
    pub(super) shape: Shape,
    /// The kind and size of each volume, and the kind of machine that its saved memory needs.
    volumes: Vec<(VolumeKind, u64, Option<SmolStr>)>,
}

/// The waiting sandboxes of one shape.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Queue {
    length: usize,
    by_namespace: OrdMap<Label, Waiting>,
}

/// Sandboxes in the order of their arrival.
type Waiting = OrdSet<(Revision, SandboxId)>;

/// The first waiting sandbox of a namespace and shape. The smallest head is served first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueHead {
    last_turn: Option<Timestamp>,
    /// Among the namespaces that have had no turn, the one with the fewest waiting sandboxes begins.
    waiting: u64,
    queued: Revision,
    pub id: SandboxId,
}

impl State {
    /// Whether no sandbox is waiting for capacity.
    pub fn nobody_waits(&self) -> bool {
        self.queues.is_empty()
    }

    /// The pools that have waiting sandboxes.
    pub(crate) fn waiting_pools(&self) -> BTreeSet<Label> {
        self.waiting_counts.keys().cloned().collect()
    }

    /// The shape of a sandbox's next allocation, with the ratios that its namespace has now. Jobs and builds are busy
    /// for as long as they exist, so they reserve in full.
    pub(crate) fn shape_of(&self, spec: &SandboxSpec) -> Shape {
        let template = &spec.template;
        let ratios = self.overcommit(&spec.name.namespace).filter(|_| !template.is_one_off());
        Shape {
            overcommit: ratios.and_then(|ratios| ratios.affecting(template.resources)),
            ..template.shape()
        }
    }

    /// The queue for a shape, with its volumes as they are now.
    pub(crate) fn queue_key(&self, mut shape: Shape) -> QueueKey {
        let all = || shape.mounts().iter().filter_map(|mount| self.volume(&mount.volume));
        let machine = |volume: &Volume| volume.memory.as_ref().map(|memory| memory.machine.clone());
        let volumes = all().map(|volume| (volume.name.kind, volume.size_bytes, machine(volume))).collect();
        if shape.volumes.is_some() && all().all(|volume| volume.pin.is_none()) {
            shape.volumes = Some([].into());
        }
        // A layer that the store has too does not restrict placement.
        shape.layer.take_if(|layer| layer.is_copied);
        QueueKey { shape, volumes }
    }

    fn queues_of(&self, pool: &Label) -> impl Iterator<Item = (&Shape, &Queue)> {
        let from_first = self.queues.range(self.queue_key(Shape::first_of(pool.clone()))..);
        from_first.map(|(key, queue)| (&key.shape, queue)).take_while(move |(shape, _)| shape.pool == *pool)
    }

    fn sandboxes_of<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = &'a Sandbox> {
        queue.by_namespace.values().flatten().map(|(_, id)| self.indexed_sandbox(id))
    }

    fn head_of(&self, pool: &Label, (namespace, own): (&Label, &Waiting)) -> Option<QueueHead> {
        let (queued, id) = own.get_min()?.clone();
        let usage = self.usage.get(namespace).filter(|_| self.cluster_version() >= TEAMS_SINCE);
        let waiting = usage.map_or(0, |usage| usage.waiting);
        Some(QueueHead { last_turn: self.last_turn(namespace, pool), waiting, queued, id })
    }

    fn next_in(&self, pool: &Label, queue: &Queue) -> Option<QueueHead> {
        queue.by_namespace.iter().filter_map(|own| self.head_of(pool, own)).min()
    }

    /// The next sandbox of each queue of a pool.
    pub(crate) fn queue_heads(&self, pool: &Label) -> impl Iterator<Item = QueueHead> {
        self.queues_of(pool).filter_map(|(_, queue)| self.next_in(pool, queue))
    }

    /// The next sandbox of a queue.
    pub(crate) fn queue_head(&self, key: &QueueKey) -> Option<QueueHead> {
        self.next_in(&key.shape.pool, self.queues.get(key)?)
    }

    /// Whether the namespace of a head has not been served, in any queue of the pool, since the head was found.
    pub(crate) fn has_kept_turn(&self, head: &QueueHead, spec: &SandboxSpec) -> bool {
        head.last_turn == self.last_turn(&spec.name.namespace, &spec.template.pool)
    }

    /// The shapes in a pool that have a waiting sandbox with no allocation. A reset sandbox may still hold its old one.
    pub(crate) fn shapes_without_a_place(&self, pool: &Label) -> impl Iterator<Item = Shape> {
        self.queues_of(pool)
            .filter_map(|(_, queue)| self.sandboxes_of(queue).find(|sandbox| sandbox.status.held.is_empty()))
            .map(|sandbox| self.shape_of(&sandbox.spec))
    }

    /// One sandbox of each queue of a pool, with the length of the queue.
    pub(in crate::state) fn queue_samples(&self, pool: &Label) -> impl Iterator<Item = (&Sandbox, usize)> {
        self.queues_of(pool).filter_map(|(_, queue)| Some((self.sandboxes_of(queue).next()?, queue.length)))
    }

    /// The PENDING sandboxes that have a pinned volume or layer.
    pub(crate) fn pending_with_pins(&self) -> impl Iterator<Item = &Sandbox> {
        let queues =
            self.queues.iter().filter(|(key, _)| !key.shape.mounts().is_empty() || key.shape.layer.is_some());
        queues.flat_map(|(_, queue)| self.sandboxes_of(queue))
    }

    /// The number of shapes that have a queue.
    pub(crate) fn queue_count(&self) -> usize {
        self.queues.len()
    }

    /// The number of queues in which a namespace waits.
    pub(crate) fn queues_with(&self, namespace: &Label) -> usize {
        self.queues.values().filter(|queue| queue.by_namespace.contains_key(namespace)).count()
    }

    /// How many sandboxes are in the queue for a shape.
    pub(crate) fn queued_alike(&self, shape: &Shape) -> usize {
        if self.nobody_waits() {
            return 0;
        }
        self.queues.get(&self.queue_key(shape.clone())).map_or(0, |queue| queue.length)
    }

    /// How many sandboxes of exactly this shape wait, and so go before a new one. Those with other volumes do not count:
    /// one that was just unpinned waits for housekeeping, however much capacity is free.
    pub(crate) fn queue_length(&self, shape: &Shape) -> usize {
        let Some(mount) = shape.mounts().first() else { return self.queued_alike(shape) };
        let holder = self.volume(&mount.volume).and_then(|volume| volume.holder.as_ref());
        holder.is_some_and(|holder| self.queue_keys.contains_key(holder)).into()
    }

    /// How many sandboxes will be served before this one, if no more arrive. Those that need something else of an agent,
    /// apart from their own volumes, do not count.
    pub(crate) fn place_in_queue(&self, sandbox: &Sandbox) -> usize {
        let needs = |shape: &Shape| Shape {
            volumes: shape.volumes.as_ref().map(|_| [].into()),
            layer: None,
            ..shape.clone()
        };
        let shape = needs(&self.shape_of(&sandbox.spec));
        let namespace = &sandbox.spec.name.namespace;
        let alike = self.queues_of(&shape.pool).filter(|(other, _)| needs(other) == shape);
        let all = OrdMap::unions_with(alike.map(|(_, queue)| queue.by_namespace.clone()), Waiting::union);
        let older = |waiting: &Waiting| waiting.range(..(sandbox.status.queued, sandbox.id.clone())).count();
        let Some(own) = all.get(namespace).filter(|_| self.cluster_version() >= TEAMS_SINCE) else {
            return all.values().map(older).sum();
        };
        let rounds = older(own);
        let head = self.head_of(&shape.pool, (namespace, own));
        let turns = |other| rounds + usize::from(self.head_of(&shape.pool, other) < head);
        all.iter().map(|other| other.1.len().min(turns(other))).sum()
    }

    /// Moves a sandbox to the right queue, if it waits, after one of its volumes has changed.
    pub(super) fn requeue_holder(&mut self, id: &SandboxId) {
        if self.queue_keys.contains_key(id) {
            let sandbox = self.indexed_sandbox(id).clone();
            self.requeue(id, &sandbox.spec, Some(sandbox.status.queued), Some(sandbox.status.queued));
        }
    }

    /// Moves the waiting sandboxes of the namespaces whose ratios differ from those `before` to the queues of their new
    /// shapes. Each keeps its place among the others of its namespace.
    pub(crate) fn requeue_for_ratios(&mut self, before: &Self) {
        for (key, queue) in &before.queues {
            for (namespace, waiting) in &queue.by_namespace {
                if before.overcommit(namespace) == self.overcommit(namespace) {
                    continue;
                }
                // Only those of `before` leave, because others may just have moved here.
                self.change_queue(key.clone(), namespace, |own| {
                    for place in waiting {
                        own.remove(place);
                    }
                });
                for (place, id) in waiting {
                    self.requeue(id, &before.indexed_sandbox(id).spec, None, Some(*place));
                }
            }
        }
    }

    /// Moves a sandbox from one place in the queues to another.
    pub(super) fn requeue(
        &mut self,
        id: &SandboxId,
        spec: &SandboxSpec,
        before: Option<Revision>,
        after: Option<Revision>,
    ) {
        if let Some(place) = before {
            let key = self
                .queue_keys
                .remove(id)
                .map_or_else(|| self.queue_key(self.shape_of(spec)), Arc::unwrap_or_clone);
            self.change_queue(key, &spec.name.namespace, |own| {
                own.remove(&(place, id.clone()));
            });
        }
        if let Some(place) = after {
            let key = self.queue_key(self.shape_of(spec));
            if spec.template.volumes.is_some() {
                self.queue_keys.insert(id.clone(), Arc::new(key.clone()));
            }
            self.change_queue(key, &spec.name.namespace, |own| {
                own.insert((place, id.clone()));
            });
        }
    }

    fn change_queue(&mut self, key: QueueKey, namespace: &Label, change: impl FnOnce(&mut Waiting)) {
        let mut queue = self.queues.remove(&key).unwrap_or_default();
        let own = queue.by_namespace.entry(namespace.clone()).or_default();
        let count = self.waiting_counts.entry(key.shape.pool.clone()).or_default();
        let old_length = own.len();
        change(own);
        queue.length = queue.length - old_length + own.len();
        *count = *count - old_length + own.len();
        if *count == 0 {
            self.waiting_counts.remove(&key.shape.pool);
        }
        if own.is_empty() {
            queue.by_namespace.remove(namespace);
        }
        if queue.length > 0 {
            self.queues.insert(key, queue);
        }
    }
}
