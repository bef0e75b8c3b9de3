//! Blobs and cluster images.

mod agents;
mod commands;
mod on_demand;
mod pull;
mod store;
pub mod support;
mod transfers;
