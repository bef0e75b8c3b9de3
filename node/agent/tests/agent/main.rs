//! Integration tests of the agent, through its public API.
#![allow(clippy::unwrap_used, reason = "a panic is how a test reports")]

mod images;
mod jobs;
mod sessions;
mod support;
mod tunnels;
mod volumes;
