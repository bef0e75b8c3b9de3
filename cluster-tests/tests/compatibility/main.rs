//! Compatibility with the earlier releases: their stored data opens, their interfaces keep working, and
//! their clusters upgrade.
//!
//! The files in `released/` were taken from the releases. Never edit or regenerate them.

#![allow(clippy::unwrap_used, reason = "a panic is how a test reports")]

mod catalog_data;
mod catalog_fixture;
mod cli;
mod cluster_version;
mod day_two;
mod fixture;
mod history;
mod images;
mod interfaces;
mod lifetime;
mod load;
mod node_data;
mod release;
mod reservations;
mod retries;
mod rolling_upgrade;
mod secured_upgrade;
mod stored_data;
mod volume_data;
mod volume_fixture;
mod volumes;
mod workloads;
