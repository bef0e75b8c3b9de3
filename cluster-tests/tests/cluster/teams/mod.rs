//! Many teams on one cluster: fair queues, rules for sandboxes, shared templates, usage, auditing and rotation.

pub mod audit;
pub mod command_line;
mod containers;
mod fair_capacity;
mod habits;
mod races;
mod usage_fold;
