//! The subcommands, grouped by subject.

pub mod access;
pub mod bench;
pub mod cluster;
pub mod completion;
mod destination;
pub mod dev;
pub mod doctor;
pub mod egress;
pub mod events;
pub mod fleet;
pub mod image;
pub mod inspect;
pub mod judge;
pub mod man;
pub mod mcp;
pub mod namespace;
mod nodes;
mod prompt;
pub mod sandbox;
mod spec;
mod target;
pub mod template;
pub mod version;
pub mod version_check;
pub mod volume;
pub mod workload;
