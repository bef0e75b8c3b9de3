//! Injects system call faults into a running process with `strace`. Needs root or ptrace permission.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{Process, alive, eventually};

/// Fails or delays a process's system calls until dropped.
#[derive(Debug)]
pub struct Strace {
    process: Process,
}

impl Strace {
    /// Injects a fault into all threads of a process. `inject` uses strace's syntax: `fsync,fdatasync:error=EIO`.
    /// Returns once it is active, or the process has already exited.
    ///
    /// # Panics
    /// If strace cannot start or attach.
    pub async fn inject(pid: u32, inject: &str, log: &Path) -> Self {
        Self::inject_on(pid, inject, &[], log).await
    }

    /// Like [`Strace::inject`], but only for the calls that access one of `paths`, if there are any.
    pub async fn inject_on(pid: u32, inject: &str, paths: &[&Path], log: &Path) -> Self {
        let calls = inject.split(':').next().unwrap_or_default();
        let mut command = Command::new("strace");
        command.args(["-f", "-q", "-p", &pid.to_string(), "-e", &format!("trace={calls}")]);
        command.args(["-e", &format!("inject={inject}")]);
        for path in paths {
            command.arg("-P").arg(path);
        }
        let mut strace = Self { process: Process::start(command, log) };
        eventually("strace is attached", || {
            let (ended, untraced) = (strace.process.has_ended(), untraced(pid));
            let gone = !alive(pid.cast_signed());
            async move {
                match untraced {
                    _ if gone => Ok(()),
                    0 if !ended => Ok(()),
                    threads => Err(format!("{threads} threads are not traced; strace has ended: {ended}")),
                }
            }
        })
        .await;
        strace
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        // strace detaches when it exits.
        self.process.terminate();
    }
}

/// The number of untraced threads of a process.
fn untraced(pid: u32) -> usize {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let statuses = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("status")));
    statuses.flatten().filter(|status| status.lines().any(|line| line == "TracerPid:\t0")).count()
}
