//! Compatibility with release 0.1.0 and commit 6800da9c: their stored data opens, their interfaces keep working, and
//! their clusters upgrade.
//!
//! The files in `released/` were taken from the releases. Never edit or regenerate them.

#![allow(clippy::unwrap_used, reason = "a panic is how a test reports")]

mod cli;
mod cluster_version;
mod fixture;
mod fixture_writer;
mod history;
mod interfaces;
mod load;
mod release;
mod retries;
mod rolling_upgrade;
mod stored_data;
mod volume_data;
mod volume_fixture;
mod volume_fixture_writer;
mod volumes;
mod workloads;
