//! Logs on disk: the output of each sandbox, as it wrote it, and beside it when.
//!
//! ```text
//! DATA/logs/<sandbox_id>.log      the newest output; .log.1: what was before it, if the log was rotated
//! DATA/logs/<sandbox_id>.times    when it was written, to the second; .times.1: of .log.1
//! ```
//! Whoever writes a log writes its times, if it is one of ours. A workload of the runtime `process` writes its log itself: there
//! the agent looks once a second how long it has become ([`Clock`]).

mod clock;
mod part;
mod position;
mod reader;
mod times;

use std::path::{Path, PathBuf};

pub(crate) use clock::Clock;
pub(crate) use position::Position;
pub(crate) use reader::{Reader, Wanted};
pub(crate) use times::{Entry, RESOLUTION};

/// The file that has the times of a log.
pub(crate) fn times(log: &Path) -> PathBuf {
    log.with_extension("times")
}

/// Where a log, or its times, go when the log is rotated.
pub(crate) fn older(file: &Path) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(".1");
    path.into()
}

/// All files of a log.
pub(crate) fn files(log: &Path) -> [PathBuf; 4] {
    let times = times(log);
    [log.to_owned(), older(log), older(&times), times]
}
