//! The volume settings of a campaign. The times are short, so that checkpoints and collections are frequent.

use std::time::Duration;

/// The namespace of all volumes and of the sandboxes that use them.
pub const NAMESPACE: &str = "volumes";
/// The time between periodic checkpoints.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3);
/// How long the store keeps unreferenced objects.
pub const RETENTION: Duration = Duration::from_secs(6);
/// The time between garbage collections.
pub const GC_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which the leader's background check reads all data in the store.
pub const SCRUB_PERIOD: Duration = Duration::from_secs(3);
