//! The commands that describe this program: its completion scripts, man pages and version.

pub mod completion;
pub mod man;
pub mod version;
