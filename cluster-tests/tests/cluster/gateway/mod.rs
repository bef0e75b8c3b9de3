//! The gateway: E2B's SDKs, REST, judge jobs, previews, DNS, SSH and the console.

mod capacity;
mod commands;
mod console;
mod dns;
mod e2b;
mod egress;
mod files;
mod frameworks;
mod grants;
pub mod harness;
mod interpreter;
mod judge;
mod judge0;
mod laptop;
pub mod latency;
mod load;
pub mod monitoring;
mod previews;
mod registry;
mod rest;
mod revocation;
mod sdks;
mod server;
mod ssh;
mod templates;
mod traces;
