//! Thaws a frozen sandbox when its shim or guard ends it, which must work without an agent.

use std::io::{self, Write as _};
use std::time::Duration;

use containerd_api::Client;
use containerd_api::services::tasks::v1::ResumeTaskRequest;
use nix::sys::signal::Signal;

use super::{Workload, this_process};
use crate::StageError;
use crate::files::{GuardSpec, Outcome, SandboxDir, ShimSpec};
use crate::freezer::{self, Freezer};

/// How long containerd has to resume a container before the guard writes to the freezer itself.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);

/// A workload that is thawed after every signal. The signal comes first, so a killed process never runs again.
pub(crate) struct Thawing<'a, W> {
    pub(crate) workload: &'a mut W,
    pub(crate) thaw: &'a dyn Fn(Signal),
}

impl<W: Workload> Workload for Thawing<'_, W> {
    fn signal(&self, signal: Signal) {
        self.workload.signal(signal);
        (self.thaw)(signal);
    }

    fn poll_exit(&mut self) -> Result<Option<Outcome>, StageError> {
        self.workload.poll_exit()
    }
}

/// Thaws a process sandbox that has been sent `signal`.
pub(crate) fn processes(dir: &SandboxDir, spec: &ShimSpec, signal: Signal) {
    if signal == Signal::SIGKILL {
        // A stopped process dies of SIGKILL, so it must not be continued.
        log_failure(Freezer::among(&spec.groups).map_or(Ok(()), |freezer| freezer.kill_and_thaw()));
    } else if dir.is_marked_frozen() {
        log_failure(this_process().map_err(io::Error::other).and_then(|shim| freezer::thaw(dir, spec, shim)));
    }
}

/// Thaws a container whose first process has been sent `signal`.
pub(crate) fn container(dir: &SandboxDir, spec: &GuardSpec, pid: i32, signal: Signal) {
    if signal == Signal::SIGKILL {
        let freezer = Freezer::of_container(pid, &spec.container_id);
        log_failure(freezer.map_or(Ok(()), |freezer| freezer.kill_and_thaw()));
    } else if dir.is_marked_frozen() {
        let spec = spec.clone();
        // gVisor and virtual machines pause inside their own kernel, which only containerd can reach. The deadlines
        // run meanwhile.
        std::thread::spawn(move || {
            resume(&spec);
            let freezer = Freezer::of_container(pid, &spec.container_id);
            log_failure(freezer.map_or(Ok(()), |freezer| freezer.thaw()));
        });
    }
}

/// Asks containerd to resume the container. That fails if containerd is down, or the agent has resumed it first.
fn resume(spec: &GuardSpec) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    runtime.block_on(async {
        let Ok(client) = Client::new(&spec.containerd, &spec.namespace) else { return };
        let request = ResumeTaskRequest { container_id: spec.container_id.clone() };
        let _ = tokio::time::timeout(RESUME_TIMEOUT, client.tasks().resume(request)).await;
    });
}

/// A failed thaw is retried with the next SIGKILL, which is repeated every second.
fn log_failure(thawed: io::Result<()>) {
    if let Err(error) = thawed {
        let _ = writeln!(io::stderr(), "cannot thaw the sandbox: {error}");
    }
}
