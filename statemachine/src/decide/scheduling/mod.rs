//! Decides which sandboxes get an agent, and which wait for capacity or quota.

mod devices;
pub(super) mod holds;
pub(super) mod quota_waits;
pub(super) mod unsent;
pub(super) mod waiting;
