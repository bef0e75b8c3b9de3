//! Decides which sandboxes get an agent, and which wait for capacity or quota.

pub(super) mod holds;
pub(super) mod quota_waits;
pub(super) mod unsent;
pub(super) mod waiting;
