//! The process whose namespaces are entered.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use procfs::process::{Process, all_processes};
use serde::{Deserialize, Serialize};

use crate::{ShimProcess, StageError};

/// A process whose namespaces are entered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its process id, as the agent sees it.
    pub pid: i32,
    /// Its start time in kernel ticks since boot. With the id, this identifies one process.
    pub start_ticks: u64,
}

impl Host {
    /// The process with this id; `None`: there is none. Reads /proc.
    pub fn find(pid: i32) -> Option<Self> {
        let stat = Process::new(pid).and_then(|process| process.stat()).ok()?;
        Some(Self { pid, start_ticks: stat.starttime })
    }

    /// Opens the root directory of the process.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn root(&self) -> io::Result<File> {
        let root = File::open(format!("/proc/{}/root", self.pid))?;
        // Checked afterwards, because the id may have been reused.
        if Self::find(self.pid) == Some(*self) { Ok(root) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// The first process of the sandbox under a shim; `None`: there is none any more.
    ///
    /// # Errors
    /// If /proc can't be read.
    pub fn under(shim: &ShimProcess) -> io::Result<Option<Self>> {
        let stat_of = |pid| Process::new(pid).and_then(|process| process.stat()).ok();
        if stat_of(shim.pid).is_none_or(|stat| stat.starttime != shim.start_ticks) {
            return Ok(None);
        }
        // With a PID namespace, the shim's only child is its first process.
        let listed = fs::read_to_string(format!("/proc/{0}/task/{0}/children", shim.pid));
        let first = match listed {
            Ok(children) => children.split_whitespace().next().and_then(|pid| stat_of(pid.parse().ok()?)),
            // Kernels may lack that list.
            Err(_) => all_processes()
                .map_err(io::Error::other)?
                .flatten()
                .filter_map(|process| process.stat().ok())
                .find(|stat| stat.ppid == shim.pid),
        };
        Ok(first.map(|stat| Self { pid: stat.pid, start_ticks: stat.starttime }))
    }

    /// Opens namespaces of the process, by their names in /proc.
    pub(crate) fn namespaces(&self, names: &[&str]) -> Result<Vec<File>, StageError> {
        let gone = || StageError {
            what: "the sandbox has exited".to_owned(),
            cause: io::ErrorKind::BrokenPipe.into(),
        };
        let open = |name: &&str| File::open(PathBuf::from(format!("/proc/{}/ns/{name}", self.pid)));
        let opened = names.iter().map(open).collect::<Result<_, _>>().map_err(|_| gone())?;
        // Checked after opening, because the id may have been reused.
        if Self::find(self.pid) == Some(*self) { Ok(opened) } else { Err(gone()) }
    }
}
