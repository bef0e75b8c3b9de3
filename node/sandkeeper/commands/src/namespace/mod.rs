//! The commands for namespaces, their quotas and their usage.

pub mod list;
pub mod quota;
pub mod ratios;
pub mod usage;
mod view;
