//! The limits that clients check too. The state machine has all others.

use crate::nanos::DAY;

/// The most labels of a sandbox or an agent, terms of a selector, and features or runtime classes of an agent.
pub const MAX_LABELS: usize = 64;
/// The bytes of an SSH key's comment.
pub const MAX_SSH_COMMENT_BYTES: usize = 256;
/// The maximum TTL, capacity timeout and request retention, in nanoseconds: ten years.
pub const MAX_DURATION_NANOS: i64 = 10 * 365 * DAY;
