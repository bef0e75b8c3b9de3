//! Blobs and cluster images.

mod agents;
mod store;
mod commands;
pub mod support;
mod transfers;
