//! Work inside a sandbox: commands, files and connections. Each runs as a resumable [task](crate::task) where it can.

pub(crate) mod cell;
pub(crate) mod exec;
pub(crate) mod file_batch;
pub(crate) mod files;
pub(crate) mod forward;
pub(crate) mod sockets;
