//! The identity of whoever reported something about an agent.

/// Identifies a reporter, so that an old one cannot retract what a newer one reported.
///
/// For unknown sandboxes it is the session number and the term of an applier worker. For images it is the agent's start count and
/// the session number.
pub type ReporterId = (u64, u64);
