//! End-to-end tests: control nodes and agents run as real processes.
//!
//! All modules share one process and run in parallel. A test must use its own cluster, ports and directories, and must
//! not change the environment, working directory or limits of the process.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod agents;
mod bad_input;
mod bad_start;
mod builds;
mod clocks;
mod cluster_images;
mod conformance;
mod connections;
mod containers;
mod creates;
mod divergence;
mod drain;
mod egress;
mod eviction;
mod exec;
mod expiry;
mod gateway;
mod health;
mod history;
mod identity;
mod images;
mod interleavings;
mod inventories;
mod kubernetes;
mod leaders;
mod life;
mod lists;
mod mcp;
mod membership;
mod multiplex;
mod nesting;
mod networks;
mod oci;
mod ports;
mod pressure;
mod python;
mod recovery;
mod registries;
mod restore;
mod resume;
mod runtime_classes;
mod sandbox_files;
mod scheduled_backups;
mod security;
mod simulator;
mod steps;
mod streams;
mod suspend;
mod teams;
mod templates;
mod tutorial;
mod updates;
mod vms;
mod watch;
mod workloads;
