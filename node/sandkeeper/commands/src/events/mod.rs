//! The commands that show events.

pub mod history;
pub mod text;
pub mod volume_text;
pub mod watch;
