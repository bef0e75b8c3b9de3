//! The manager's state and decisions. Nothing here performs I/O or reads a clock.

mod caches;
mod descent;
mod mounts;
mod repairs;
mod report;
mod scope;
mod state;
mod steps;
#[cfg(test)]
mod tests;
mod transitions;

pub use report::Inventory;
pub(crate) use report::{MountWait, PlannedStore, overwrite};
pub(crate) use state::{Access, LocalCopy, Running, Scope, State};
