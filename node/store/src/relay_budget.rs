//! Counts what each agent has stored in each upload through this node.
//!
//! The counts expire, so an agent that had to start an upload many times can finish it later.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::checkpoint::Target;
use crate::error::Error;

/// All counts are dropped after this time, or at this many uploads.
const PERIOD: Duration = Duration::from_secs(3_600);
const MAX_UPLOADS: usize = 1 << 16;
/// An upload starts again when its agent restarts, or when a newer request replaces it.
const ATTEMPTS: u64 = 4;
/// For the manifests and labels of a small image.
const EXTRA_BYTES: u64 = 4 << 20;
/// A smaller object counts as this size, which bounds the number of objects.
const MIN_OBJECT_BYTES: u64 = 4 << 10;

#[derive(Default)]
pub(crate) struct Budget {
    expires: Option<Instant>,
    /// Bytes by agent, and by the owner and sequence number of the upload.
    stored: HashMap<(String, Uuid, u64), u64>,
}

impl Budget {
    /// Fails if the agent has used up the budget for an image of `size` bytes.
    pub fn check(&mut self, agent: &str, upload: Target, size: u64, now: Instant) -> Result<(), Error> {
        if self.expires.is_none_or(|at| at <= now) || self.stored.len() >= MAX_UPLOADS {
            *self = Self { expires: Some(now + PERIOD), stored: HashMap::new() };
        }
        let limit = size.saturating_mul(ATTEMPTS).saturating_add(EXTRA_BYTES);
        let stored = *self.counter_mut(agent, upload);
        if stored < limit {
            return Ok(());
        }
        Err(Error::Denied(format!(
            "the upload has reached its limit of {limit} bytes; it can continue within an hour"
        )))
    }

    /// Counts an object that was stored.
    pub fn charge(&mut self, agent: &str, upload: Target, bytes: u64) {
        *self.counter_mut(agent, upload) += bytes.max(MIN_OBJECT_BYTES);
    }

    fn counter_mut(&mut self, agent: &str, upload: Target) -> &mut u64 {
        self.stored.entry((agent.to_owned(), upload.owner, upload.sequence)).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_applies_to_one_agent_upload_and_period() {
        let mut budget = Budget::default();
        let now = Instant::now();
        let size = 1 << 20;
        let upload = Target { cluster: Uuid::nil(), owner: Uuid::nil(), sequence: 1 };
        for bytes in [(8 << 20) - MIN_OBJECT_BYTES, 1] {
            budget.check("a", upload, size, now).unwrap();
            budget.charge("a", upload, bytes);
        }
        budget.check("a", upload, size, now).unwrap_err();
        budget.check("b", upload, size, now).unwrap();
        budget.check("a", Target { sequence: 2, ..upload }, size, now).unwrap();
        budget.check("a", upload, size, now + PERIOD).unwrap();
    }
}
