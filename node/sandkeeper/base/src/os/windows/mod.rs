//! Windows.

mod signals;
mod streams;
pub mod terminal;

pub(crate) use self::signals::{Listener, die, is_ignored};
pub use self::streams::{allow_open_files, read_stdin, write_stderr, write_stdout};
