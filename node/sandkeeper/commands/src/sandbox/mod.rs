//! The commands that create, show, change and terminate sandboxes.

pub mod create;
pub mod create_batch;
pub mod create_stream;
mod discards;
pub mod explain;
mod fit;
pub mod fork;
pub mod get;
pub mod list;
pub mod reset;
pub mod start;
pub mod stop;
pub mod suspend;
pub mod targets;
pub mod terminate;
pub mod update;
pub mod wait;
