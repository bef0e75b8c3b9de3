//! The commands that work with a sandbox's processes, output, ports and files.

pub mod activity;
pub mod attach;
pub mod cp;
pub mod exec;
pub mod files;
pub mod logs;
pub mod port_forward;
pub mod preview;
pub mod process;
pub mod process_io;
pub mod run;
pub mod sandbox_path;
pub mod stats;
