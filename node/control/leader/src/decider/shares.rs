//! Bounds how much of a queue one namespace may take.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::Label;

/// The most commands of one namespace's users, except for terminates, stops and deletions: one full batch of the decider.
pub(super) const SHARE_COMMANDS: usize = 2_048;
/// The most bytes of one namespace.
const SHARE_BYTES: usize = 4 * 1024 * 1024;

/// Queued commands and bytes, for each namespace that has any.
#[derive(Clone, Debug)]
pub(crate) struct Shares {
    used: Arc<Mutex<HashMap<Label, (usize, usize)>>>,
    most_commands: usize,
}

/// One command's part of a share, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    shares: Shares,
    namespace: Label,
    bytes: usize,
}

impl Shares {
    pub(crate) fn new(most_commands: usize) -> Self {
        Self { used: Arc::default(), most_commands }
    }

    /// Counts a command of `bytes`, unless the namespace has used up its share.
    pub(crate) fn take(&self, namespace: &Label, bytes: usize) -> Option<Share> {
        let mut shares = self.used.lock();
        let (commands, total) = shares.entry(namespace.clone()).or_default();
        if *commands >= self.most_commands || *total >= SHARE_BYTES {
            return None;
        }
        *commands += 1;
        *total += bytes;
        Some(Share { shares: self.clone(), namespace: namespace.clone(), bytes })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.shares.used.lock().entry(self.namespace.clone()) {
            let (commands, total) = entry.get_mut();
            *commands -= 1;
            *total -= self.bytes;
            if *commands == 0 {
                entry.remove();
            }
        }
    }
}
