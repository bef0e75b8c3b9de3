//! The routes that work inside a sandbox: commands, processes and files.

pub(super) mod commands;
pub(super) mod files;
mod output;
pub(super) mod processes;
