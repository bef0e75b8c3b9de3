//! Bounds how much of a queue one namespace may take, so that its flood of commands leaves capacity for the others.
//!
//! Each queued command holds a [`Share`], and counts against its namespace until that is dropped.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::Label;

/// The most commands of one namespace's users, except for terminates, stops and deletions: one full batch of the decider.
pub(super) const SHARE_COMMANDS: usize = 2_048;
/// The most bytes of commands that one namespace may have queued.
const SHARE_BYTES: usize = 4 * 1024 * 1024;

/// Queued commands and bytes, for each namespace that has any.
#[derive(Clone, Debug)]
pub(crate) struct Shares {
    used: Arc<Mutex<HashMap<Label, Usage>>>,
    max_commands: usize,
}

/// What one namespace has queued.
#[derive(Debug, Default)]
struct Usage {
    commands: usize,
    bytes: usize,
}

/// One command's part of a share, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    shares: Shares,
    namespace: Label,
    bytes: usize,
}

impl Shares {
    pub(crate) fn new(max_commands: usize) -> Self {
        Self { used: Arc::default(), max_commands }
    }

    /// Counts a command of `bytes`, unless the namespace has used up its share.
    pub(crate) fn take(&self, namespace: &Label, bytes: usize) -> Option<Share> {
        let mut used = self.used.lock();
        let usage = used.entry(namespace.clone()).or_default();
        // The command that crosses the limit of bytes is accepted, so a command of any size fits an empty share.
        if usage.commands >= self.max_commands || usage.bytes >= SHARE_BYTES {
            return None;
        }
        usage.commands += 1;
        usage.bytes += bytes;
        Some(Share { shares: self.clone(), namespace: namespace.clone(), bytes })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.shares.used.lock().entry(self.namespace.clone()) {
            let usage = entry.get_mut();
            usage.commands -= 1;
            usage.bytes -= self.bytes;
            if usage.commands == 0 {
                entry.remove();
            }
        }
    }
}
