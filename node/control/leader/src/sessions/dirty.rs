//! What an agent's worker must reconcile again.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use sandkeeper_statemachine::{SandboxId, VolumeId};
use tokio::sync::Notify;

/// The most sandboxes of one agent that are marked individually. Beyond it, all are marked.
const MAX_DIRTY: usize = 8_192;
/// The most volumes of one agent that are marked individually. Beyond it, all are marked.
const MAX_DIRTY_VOLUMES: usize = 256;

/// The sandboxes of an agent that must be reconciled again. It carries no data: the woken worker reads the state.
#[derive(Debug, Default)]
pub struct Dirty {
    marked: Mutex<Marked>,
    wake: Notify,
}

/// What was marked since the worker last took it.
#[derive(Debug, Default)]
pub struct Marked {
    pub(crate) all: bool,
    pub(crate) volumes: DirtyVolumes,
    pub(crate) sandboxes: BTreeSet<SandboxId>,
}

/// The volumes whose part of an agent's plan may have changed.
#[derive(Debug)]
pub(crate) enum DirtyVolumes {
    All,
    Only(BTreeSet<VolumeId>),
}

impl Default for DirtyVolumes {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

impl DirtyVolumes {
    pub(crate) fn one(id: VolumeId) -> Self {
        Self::Only([id].into())
    }

    pub(crate) fn add(&mut self, more: Self) {
        match (&mut *self, more) {
            (Self::Only(ids), Self::Only(more)) if ids.len() + more.len() <= MAX_DIRTY_VOLUMES => {
                ids.extend(more)
            }
            _ => *self = Self::All,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Only(ids) if ids.is_empty())
    }
}

impl Dirty {
    pub(crate) fn mark(&self, id: &SandboxId) {
        let mut marked = self.marked.lock();
        if marked.sandboxes.len() >= MAX_DIRTY {
            marked.all = true;
            marked.sandboxes.clear();
        }
        // Even with `all`, because it shows a worker without an inventory that somebody waits.
        marked.sandboxes.insert(id.clone());
        self.wake.notify_one();
    }

    pub(crate) fn mark_all(&self) {
        self.marked.lock().all = true;
        self.wake.notify_one();
    }

    pub(crate) fn mark_volumes(&self, volumes: DirtyVolumes) {
        self.marked.lock().volumes.add(volumes);
        self.wake.notify_one();
    }

    /// Waits until something is marked, and takes it.
    pub async fn take(&self) -> Marked {
        loop {
            let taken = std::mem::take(&mut *self.marked.lock());
            if taken.all || !taken.volumes.is_empty() || !taken.sandboxes.is_empty() {
                return taken;
            }
            self.wake.notified().await;
        }
    }
}
