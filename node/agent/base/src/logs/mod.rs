//! Logs on disk: each sandbox's raw output, and its timestamps.
//!
//! ```text
//! DATA/logs/<sandbox_id>.log      the newest output; .log.1: what was before it, if the log was rotated
//! DATA/logs/<sandbox_id>.times    when it was written, to the second; .times.1: of .log.1
//! ```
//! Our own log writers also write the timestamps. A workload of the runtime `process` writes its log directly, so the
//! agent samples the log's size once a second while it changes ([`Clock`]).

mod change;
mod clock;
mod part;
mod position;
mod reader;
mod tail;
mod times;

use std::path::{Path, PathBuf};

pub use change::Change;
pub use clock::Clock;
pub use position::Position;
pub use reader::{Reader, Wanted};
pub use tail::Tail;
pub use times::{Entry, RESOLUTION};

/// The timestamp file of a log.
pub fn times(log: &Path) -> PathBuf {
    log.with_extension("times")
}

/// The path of a log or timestamp file after rotation.
pub fn older(file: &Path) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(".1");
    path.into()
}

/// All files of a log.
pub fn files(log: &Path) -> [PathBuf; 4] {
    let times = times(log);
    [log.to_owned(), older(log), older(&times), times]
}
