//! A test hook that makes a replica diverge. Release builds omit it.

use super::State;
use crate::values::ids::SandboxId;

impl State {
    /// Changes the first sandbox's record without updating digests or indexes, like a bit flip in memory. Returns its
    /// id, or `None` if there is no sandbox.
    pub fn corrupt_one_record(&mut self) -> Option<SandboxId> {
        let id = self.sandboxes.keys().next()?.clone();
        let sandbox = self.sandboxes.get_mut(&id)?;
        sandbox.record_mut().status.reason.push_str(" (corrupted by a test)");
        Some(id)
    }
}
