//! Gives the command of a job its input and limits.

use std::fs::{self, File};
use std::io;

use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Pid, dup2_stdin};
use sandkeeper_proto::v1;

/// Changes the calling process, which already has the command's user.
pub(super) fn apply(setup: &v1::JobSetup, data_limit: Option<u64>) -> io::Result<()> {
    if !setup.stdin_path.is_empty() {
        dup2_stdin(File::open(&setup.stdin_path)?)?;
        fs::remove_file(&setup.stdin_path)?;
    }
    // Each thread reserves a stack of this size, which counts towards a data limit.
    if (1..data_limit.unwrap_or(u64::MAX)).contains(&setup.stack_limit) {
        let (_, hard) = getrlimit(Resource::RLIMIT_STACK)?;
        setrlimit(Resource::RLIMIT_STACK, setup.stack_limit.min(hard), hard)?;
    }
    if setup.file_size_limit > 0 {
        setrlimit(Resource::RLIMIT_FSIZE, setup.file_size_limit, setup.file_size_limit)?;
    }
    if let Some(cpu) = setup.cpu {
        let mut cpus = CpuSet::new();
        cpus.set(cpu as usize)?;
        sched_setaffinity(Pid::from_raw(0), &cpus)?;
    }
    Ok(())
}
