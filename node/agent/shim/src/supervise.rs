//! The shim itself: starts the second stage, enforces the deadline, reaps, and records the exit.

use std::fs::OpenOptions;
use std::io::{self, BufRead, BufReader, PipeReader};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::exit;

use fork::{Fork, fork};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, setsid};
use rustix::process::WaitOptions;

use crate::cgroup::Group;
use crate::forking::children::{kill_remaining, reap_next};
use crate::second_stage::{self, FAILED, UNABLE};
use crate::watch::thawing::{self, Thawing};
use crate::watch::{Watch, Workload, WorkloadExit, notify_agent, required, this_process};
use crate::{ExitRecord, Outcome, SandboxDir, ShimSpec, StageError, container, kill_marked, seal};

/// Runs the sandbox whose `spec.json` this is, from its start to its end.
pub(super) fn run(spec_path: &Path) -> Result<(), StageError> {
    SigSet::all().thread_set_mask().map_err(StageError::context("cannot block signals"))?;
    setsid().map_err(StageError::context("cannot create a session"))?;
    prctl::set_child_subreaper(true).map_err(StageError::context("cannot become a subreaper"))?;
    let dir = SandboxDir::containing(spec_path);
    let spec = required(dir.read_spec(), "spec.json")?;
    dir.write_process(&this_process()?)?;
    let mut watch = Watch::new(&dir, &spec.lease_file, &spec.boot_id)?;
    if watch.is_too_late() {
        let what = "the lease expired before the sandbox started".to_owned();
        return Err(StageError { what, cause: io::ErrorKind::TimedOut.into() });
    }
    for group in &spec.groups {
        group
            .make()
            .map_err(StageError::context(format!("cannot create control group {}", group.path.display())))?;
    }
    let WorkloadExit { outcome, out_of_memory } = match &spec.container {
        Some(container) => container::run(&dir, &spec, container, &mut watch)?,
        None => run_process(&dir, &spec, &mut watch)?,
    };
    let out_of_memory = out_of_memory && !watch.has_begun_stop();
    let below_memory_limit = out_of_memory && !spec.groups.iter().any(Group::has_exhausted_memory_limit);
    for group in &spec.groups {
        // The agent retries when the sandbox is removed, and reports a failure then.
        let _ = group.remove();
    }
    let failed = matches!(outcome, Outcome::Failed(_));
    dir.write_exit(&ExitRecord { below_memory_limit, ..watch.exit_record(outcome, out_of_memory) })?;
    if failed {
        notify_agent("failed");
    }
    // The agent seals the layers of other containers, but it has stopped by now.
    if let Some(layer) = seal::layer_dir(&spec).filter(|_| watch.is_interrupted()) {
        seal::begin(layer)
            .and_then(|pending| seal::complete(pending.into_iter().collect()))
            .map_err(StageError::context("cannot sync the container's files"))?;
    }
    Ok(())
}

/// Runs a process sandbox until none of its processes is left.
fn run_process(dir: &SandboxDir, spec: &ShimSpec, watch: &mut Watch<'_>) -> Result<WorkloadExit, StageError> {
    let (mut sandbox, first) = Sandbox::start(spec)?;
    let outcome = match first.split_once(' ') {
        Some((FAILED, reason)) => Outcome::Failed(reason.to_owned()),
        // The workload has not started and is not at fault. The agent reports that.
        Some((UNABLE, reason)) => {
            let what = "cannot set up the sandbox".to_owned();
            return Err(StageError { what, cause: io::Error::other(reason.to_owned()) });
        }
        _ => {
            notify_agent("started");
            let thaw = |signal| thawing::processes(dir, spec, signal);
            let ended = watch.wait_for_exit(&mut Thawing { workload: &mut sandbox, thaw: &thaw })?;
            // The remaining processes are killed next.
            thaw(Signal::SIGKILL);
            sandbox.final_status()?.unwrap_or(ended)
        }
    };
    kill_remaining()?;
    kill_exec_processes(spec)?;
    Ok(WorkloadExit { outcome, out_of_memory: spec.groups.iter().any(Group::ran_out_of_memory) })
}

/// A sandbox that has been started.
struct Sandbox {
    /// The second stage, which leads the sandbox's session and process group.
    main: Pid,
    /// The second stage's status lines.
    status: BufReader<PipeReader>,
}

/// Kills exec commands and their leftovers. With a PID namespace, they are already dead.
fn kill_exec_processes(spec: &ShimSpec) -> Result<(), StageError> {
    const KILL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);
    if spec.namespaces {
        return Ok(());
    }
    loop {
        match kill_marked(spec) {
            Ok(0) => return Ok(()),
            Ok(_) => std::thread::sleep(KILL_INTERVAL),
            Err(error) => return Err(StageError::context("cannot list processes")(error)),
        }
    }
}

impl Sandbox {
    /// Starts the second stage and reads its first status line, which is empty if it has become the workload.
    fn start(spec: &ShimSpec) -> Result<(Self, String), StageError> {
        if spec.namespaces {
            // For its children only: the shim stays where the agent can see it.
            unshare(CloneFlags::CLONE_NEWPID)
                .map_err(StageError::context("cannot create a PID namespace"))?;
        }
        let log = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&spec.log)
            .map_err(StageError::context(format!("cannot open {}", spec.log.display())))?;
        let (reader, writer) = io::pipe().map_err(StageError::context("cannot create a pipe"))?;
        // Fork this single-threaded process, because loading a program of this size takes milliseconds.
        let main = match fork().map_err(StageError::context("cannot start the second stage"))? {
            Fork::Parent(pid) => Pid::from_raw(pid),
            Fork::Child => {
                drop(reader);
                exit(second_stage::run(spec, writer, &log))
            }
        };
        // The pipe ends only once this write end is closed.
        drop(writer);
        let mut status = BufReader::new(reader);
        let mut first = String::new();
        status.read_line(&mut first).map_err(StageError::context("cannot read the status pipe"))?;
        Ok((Self { main, status }, first.trim_end().to_owned()))
    }

    /// The workload's outcome as reported by process 1 of the namespace, if there was one.
    fn final_status(mut self) -> Result<Option<Outcome>, StageError> {
        let mut last = String::new();
        // Every writer is dead, so this does not wait.
        self.status.read_line(&mut last).map_err(StageError::context("cannot read the status pipe"))?;
        Ok(parse_outcome(&last))
    }
}

impl Workload for Sandbox {
    fn signal(&self, signal: Signal) {
        // The group signal reaches the workload. Process 1 of its namespace ignores unhandled signals.
        let _ = killpg(self.main, signal);
        if signal == Signal::SIGKILL {
            let _ = kill(self.main, signal);
        }
    }

    /// Reaps exited children.
    fn poll_exit(&mut self) -> Result<Option<Outcome>, StageError> {
        loop {
            match reap_next(WaitOptions::NOHANG)
                .map_err(StageError::context("cannot wait for the sandbox"))?
            {
                Some(child) if child.pid == self.main.as_raw() => return Ok(Some(child.outcome)),
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }
}

/// Parses the workload's outcome as reported by process 1 of the namespace.
fn parse_outcome(line: &str) -> Option<Outcome> {
    let (what, number) = line.trim_end().split_once(' ')?;
    let number = number.parse().ok()?;
    match what {
        "exited" => Some(Outcome::Exited(number)),
        "signalled" => Some(Outcome::Signalled(number)),
        _ => None,
    }
}
