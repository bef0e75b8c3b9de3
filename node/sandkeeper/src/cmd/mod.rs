//! The subcommands, grouped by subject.

pub mod access;
pub mod bench;
pub mod cluster;
pub mod dev;
pub mod doctor;
pub mod egress;
pub mod events;
pub mod fleet;
pub mod image;
pub mod inspect;
pub mod judge;
pub mod mcp;
pub mod namespace;
mod nodes;
pub mod sandbox;
pub mod shell;
mod spec;
pub mod support;
mod target;
pub mod template;
pub mod volume;
pub mod workload;
