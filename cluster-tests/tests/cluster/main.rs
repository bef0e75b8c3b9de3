//! End-to-end tests: control nodes and agents run as real processes.
//!
//! Tests run in parallel, so each must use its own cluster, ports and directories. Under `cargo test` they also share one
//! process, so only ignored tests, which nextest runs in processes of their own, may change its limits or environment.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod agents;
mod bad_input;
mod bad_start;
mod builds;
mod chaos;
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
mod grpc_clients;
mod health;
mod history;
mod identity;
mod images;
mod installation;
mod interleavings;
mod inventories;
mod kubernetes;
mod leaders;
mod life;
mod lists;
mod mcp;
mod measurements;
mod membership;
mod multiplex;
mod nesting;
mod networks;
mod oci;
mod ports;
mod pressure;
mod proxies;
mod python;
mod recovery;
mod registries;
mod restore;
mod resume;
mod runtime_classes;
mod sandbox_files;
mod scheduled_backups;
mod security;
mod silent_agents;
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
