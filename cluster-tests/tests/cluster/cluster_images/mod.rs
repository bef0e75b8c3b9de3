//! Blobs and cluster images.

mod agents;
mod commands;
mod store;
pub mod support;
mod transfers;
