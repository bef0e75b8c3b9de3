//! The invariants, one per file. Each checks the input that `Oracle` passes to it, and keeps its own state.

pub mod capacity;
pub mod checkpoints;
pub mod claims;
pub mod cluster_images;
pub mod commands;
pub mod convergence;
pub mod digests;
pub mod durable;
pub mod jobs;
pub mod leftovers;
pub mod linearizable;
pub mod newest_checkpoint;
pub mod one_writer;
pub mod progress;
pub mod request_ids;
pub mod single_life;
pub mod store_damage;
#[cfg(test)]
pub(crate) mod testing;
pub mod torn_records;
pub mod usage;
pub mod volume_data;
pub mod watches;
