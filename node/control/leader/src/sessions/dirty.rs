//! What an agent's worker must reconcile again.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use sandkeeper_statemachine::SandboxId;
use tokio::sync::Notify;

/// The most sandboxes of one agent that are marked individually. Beyond it, all are marked.
const MAX_DIRTY: usize = 8_192;

/// The sandboxes of an agent that must be reconciled again. It carries no data: the woken worker reads the state.
#[derive(Debug, Default)]
pub struct Dirty {
    marked: Mutex<Marked>,
    wake: Notify,
}

#[derive(Debug, Default)]
pub struct Marked {
    pub(crate) all: bool,
    /// The volume plan may have changed.
    pub(crate) volumes: bool,
    pub(crate) sandboxes: BTreeSet<SandboxId>,
}

impl Dirty {
    pub(crate) fn mark(&self, id: &SandboxId) {
        let mut marked = self.marked.lock();
        if marked.sandboxes.len() >= MAX_DIRTY {
            marked.all = true;
            marked.sandboxes.clear();
        }
        if !marked.all {
            marked.sandboxes.insert(id.clone());
        }
        self.wake.notify_one();
    }

    pub(crate) fn mark_all(&self) {
        self.marked.lock().all = true;
        self.wake.notify_one();
    }

    pub(crate) fn mark_volumes(&self) {
        self.marked.lock().volumes = true;
        self.wake.notify_one();
    }

    /// Waits until something is marked, and takes it.
    pub async fn take(&self) -> Marked {
        loop {
            let taken = std::mem::take(&mut *self.marked.lock());
            if taken.all || taken.volumes || !taken.sandboxes.is_empty() {
                return taken;
            }
            self.wake.notified().await;
        }
    }
}
