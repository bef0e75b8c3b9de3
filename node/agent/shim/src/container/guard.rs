//! The guard of a container, the counterpart of a process sandbox's shim. containerd starts and reaps the container.
//! The guard only watches a pidfd of its first process, which survives restarts of containerd.
//!
//! ```text
//! agent ──starts──► guard ── ready ──► (agent has containerd create the container) ── task.json, SIGHUP ──► guarding
//! ```
//! It copies the output to the log, enforces the expiry and the lease, and records how the container ended. It calls
//! containerd only at the end. Killing does not depend on containerd.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use containerd_api::Client;
use containerd_api::services::tasks::v1::{KillRequest, WaitRequest};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc::SYS_rt_sigtimedwait;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, alarm, setsid};
use procfs::process::{Process, Syscall};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};
use tonic::Code;

use super::oom::OomWatch;
use super::output::copy;
use crate::watch::thawing::{self, Thawing};
use crate::watch::{Watch, Workload, notify_agent, required, this_process, wait_for_signal};
use crate::{GuardSpec, Outcome, SandboxDir, StageError};

/// How long a guard waits for its container. This exceeds any start, so the agent has then died or given up.
const START_SECONDS: u32 = 120;
/// How long containerd's shim may take to forward the last output after the container has exited.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to ask containerd, which may be restarting, for the exit status. After that, the exit is recorded without
/// one.
const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two calls to containerd.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Guards the container whose `guard.json` this is, from before its creation to its end.
pub(crate) fn run(spec_path: &Path) -> Result<(), StageError> {
    SigSet::all().thread_set_mask().map_err(StageError::context("cannot block signals"))?;
    setsid().map_err(StageError::context("cannot create a session"))?;
    // The OOM killer must spare the guard, which enforces the deadlines. Without the privilege, this has no effect.
    let _ = fs::write("/proc/self/oom_score_adj", "-999");
    let dir = SandboxDir::containing(spec_path);
    let spec = required(dir.read_guard(), "guard.json")?;
    dir.write_process(&this_process()?)?;
    let mut watch = Watch::new(&dir, &spec.lease_file, &spec.boot_id)?;
    notify_agent("ready");
    let Some(pid) = wait_for_container(&dir)? else { return Ok(()) };
    let copied = copy_output(&dir, &spec)?;
    let mut container = Container::new(pid, &spec)?;
    let oom = OomWatch::start(&spec.groups, pid);
    notify_agent("guarding");
    let thaw = |signal| thawing::container(&dir, &spec, pid, signal);
    let outcome = watch.wait_for_exit(&mut Thawing { workload: &mut container, thaw: &thaw })?;
    // This returns when the copying thread drops the sender.
    let _ = copied.recv_timeout(LAST_OUTPUT_TIMEOUT);
    let out_of_memory = !watch.has_begun_stop() && oom.was_fatal();
    dir.write_exit(&watch.exit_record(outcome, out_of_memory))?;
    Ok(())
}

/// The container's first process; `None`: there will be none.
fn wait_for_container(dir: &SandboxDir) -> Result<Option<i32>, StageError> {
    alarm::set(START_SECONDS);
    loop {
        // Check before the first wait too, because the container may already be running.
        if let Some(task) = dir.read_task().map_err(StageError::context("cannot read task.json"))? {
            alarm::cancel();
            return Ok(Some(task.pid));
        }
        if !matches!(wait_for_signal()?, Signal::SIGHUP | Signal::SIGCHLD) {
            return Ok(None);
        }
    }
}

/// Copies the container's output on a separate thread, so that a hung disk cannot delay the deadlines. The channel
/// closes when all is copied.
fn copy_output(dir: &SandboxDir, spec: &GuardSpec) -> Result<Receiver<()>, StageError> {
    let path = dir.output();
    let failed = || format!("cannot read {}", path.display());
    let (sender, copied) = channel();
    // Do not wait for a writer: containerd's shim has the FIFO open by now, or the container has exited.
    let output = match OpenOptions::new().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(&path) {
        Ok(output) => output,
        // A container that this agent did not start sends its output elsewhere.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(copied),
        Err(error) => return Err(StageError::context(failed())(error)),
    };
    fcntl(&output, FcntlArg::F_SETFL(OFlag::empty())).map_err(StageError::context(failed()))?;
    let log = spec.log.clone();
    let limit = spec.log_bytes;
    std::thread::spawn(move || {
        copy(output, &log, limit);
        drop(sender);
    });
    Ok(copied)
}

/// A container, identified by its first process.
struct Container<'a> {
    spec: &'a GuardSpec,
    pid: i32,
    /// `None`: it exited before its pidfd could be opened.
    process: Option<Arc<OwnedFd>>,
}

impl<'a> Container<'a> {
    fn new(pid: i32, spec: &'a GuardSpec) -> Result<Self, StageError> {
        let known_pid = rustix::process::Pid::from_raw(pid);
        let opened =
            known_pid.map_or(Err(rustix::io::Errno::SRCH), |pid| pidfd_open(pid, PidfdFlags::empty()));
        let process = match opened {
            Ok(process) => Some(Arc::new(process)),
            Err(rustix::io::Errno::SRCH) => None,
            Err(error) => return Err(StageError::context("cannot open the container's process")(error)),
        };
        if let Some(process) = process.clone() {
            std::thread::spawn(move || {
                while !has_ended(&process, None) {}
                // Imitate a child's exit, because the main thread waits only for signals.
                let _ = kill(Pid::this(), Signal::SIGCHLD);
            });
        }
        Ok(Self { spec, pid, process })
    }
}

/// Whether a process reacts to a signal. Process 1 of a namespace ignores signals that it neither handles nor waits
/// for. `tini` and `dumb-init` wait without handlers.
pub(crate) fn handles_signal(pid: i32, signal: i32) -> bool {
    let bit = 1 << (signal.clamp(1, 64) - 1);
    let Ok(process) = Process::new(pid) else { return false };
    // While it waits for signals the kernel shows them as not blocked.
    let waits = || {
        let call = process.syscall();
        matches!(call, Ok(Syscall::Blocked { syscall_number, .. }) if syscall_number == SYS_rt_sigtimedwait)
    };
    process.status().is_ok_and(|status| (status.sigcgt | status.sigblk) & bit != 0) || waits()
}

impl Workload for Container<'_> {
    fn signal(&self, signal: Signal) {
        let Some(process) = &self.process else { return };
        let stop_signal = self.spec.stop_signal;
        // A process that ignores the stop signal would only waste the grace period.
        let is_graceful =
            signal != Signal::SIGKILL && (self.spec.by_containerd || handles_signal(self.pid, stop_signal));
        let direct = if is_graceful {
            // Real-time signals have no name in rustix, so containerd sends those too.
            rustix::process::Signal::from_named_raw(stop_signal).filter(|_| !self.spec.by_containerd)
        } else {
            Some(rustix::process::Signal::KILL)
        };
        if let Some(signal) = direct {
            // The process may have exited meanwhile.
            let _ = pidfd_send_signal(process, signal);
        } else {
            let spec = self.spec.clone();
            // The deadline runs meanwhile.
            std::thread::spawn(move || signal_through_containerd(&spec, stop_signal));
        }
    }

    fn poll_exit(&mut self) -> Result<Option<Outcome>, StageError> {
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        if self.process.as_ref().is_some_and(|process| !has_ended(process, Some(&at_once))) {
            return Ok(None);
        }
        exit_status(self.spec).map(Some)
    }
}

/// Waits up to `timeout` for the process to exit.
fn has_ended(process: &OwnedFd, timeout: Option<&Timespec>) -> bool {
    let mut events = [PollFd::new(process, PollFlags::IN)];
    poll(&mut events, timeout).is_ok_and(|ready| ready > 0)
}

/// Has containerd signal the container's first process. If that fails, it is killed after the grace period.
fn signal_through_containerd(spec: &GuardSpec, signal: i32) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let request = || KillRequest {
        container_id: spec.container_id.clone(),
        signal: signal.unsigned_abs(),
        ..KillRequest::default()
    };
    let signalled = async {
        let Ok(client) = Client::new(&spec.containerd, &spec.namespace) else { return };
        while client.tasks().kill(request()).await.is_err_and(|status| status.code() != Code::NotFound) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    // After this timeout, the grace period ends soon anyway.
    let _ = runtime.block_on(async { tokio::time::timeout(CONTAINERD_TIMEOUT, signalled).await });
}

/// The exit status that containerd's shim has recorded.
fn exit_status(spec: &GuardSpec) -> Result<Outcome, StageError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(StageError::context("cannot connect to containerd"))?;
    let unknown = |why: String| Outcome::Failed(format!("exited with an unknown status: {why}"));
    runtime.block_on(async {
        let client = match Client::new(&spec.containerd, &spec.namespace) {
            Ok(client) => client,
            Err(error) => return Ok(unknown(error.to_string())),
        };
        let ask = async {
            loop {
                let request =
                    WaitRequest { container_id: spec.container_id.clone(), ..WaitRequest::default() };
                match client.tasks().wait(request).await {
                    Ok(response) => return Outcome::of_container(response.into_inner().exit_status),
                    Err(status) if status.code() == Code::NotFound => {
                        return unknown(
                            "the container was removed from containerd outside Sandkeeper".to_owned(),
                        );
                    }
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        };
        let asked = tokio::time::timeout(CONTAINERD_TIMEOUT, ask).await;
        Ok(asked
            .unwrap_or_else(|_| unknown(format!("containerd did not respond within {CONTAINERD_TIMEOUT:?}"))))
    })
}

#[cfg(test)]
mod tests {
    use nix::unistd::gettid;

    use super::*;

    #[test]
    fn a_blocked_signal_counts_as_handled() {
        // The mask belongs to this thread. Handlers belong to the process, so this is a signal that no test handles.
        let signal = Signal::SIGVTALRM;
        let mask = SigSet::from(signal);
        let thread = gettid().as_raw();
        mask.thread_block().unwrap();
        assert!(handles_signal(thread, signal as i32));
        mask.thread_unblock().unwrap();
        assert!(!handles_signal(thread, signal as i32));
    }
}
