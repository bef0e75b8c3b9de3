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

use super::children::{clear, next_ended};
use super::second_stage::{self, FAILED, UNABLE};
use super::thawing::{self, Thawing};
use super::watch::{Watch, Workload, notify_agent, there, this_process};
use super::{Outcome, SandboxDir, ShimSpec, StageError, container, kill_marked, seal};

/// Runs the sandbox whose `spec.json` this is, from its start to its end.
pub(super) fn run(spec_path: &Path) -> Result<(), StageError> {
    SigSet::all().thread_set_mask().map_err(StageError::of("cannot block signals"))?;
    setsid().map_err(StageError::of("cannot create a session"))?;
    prctl::set_child_subreaper(true).map_err(StageError::of("cannot become a subreaper"))?;
    let dir = SandboxDir::new(spec_path.parent().unwrap_or(Path::new("/")).to_owned());
    let spec = there(dir.read_spec(), "spec.json")?;
    dir.write_process(&this_process()?)?;
    let mut watch = Watch::new(&dir, &spec.lease_file, &spec.boot_id)?;
    if watch.is_too_late() {
        let what = "the lease expired before the sandbox started".to_owned();
        return Err(StageError { what, cause: io::ErrorKind::TimedOut.into() });
    }
    for group in &spec.groups {
        group
            .make()
            .map_err(StageError::of(format!("cannot create control group {}", group.path.display())))?;
    }
    let (outcome, out_of_memory) = match &spec.container {
        Some(container) => container::run(&dir, &spec, container, &mut watch)?,
        None => run_process(&dir, &spec, &mut watch)?,
    };
    let out_of_memory = out_of_memory && !watch.has_ended_it();
    for group in &spec.groups {
        // The agent retries when the sandbox is removed, and reports a failure then.
        let _ = group.remove();
    }
    let failed = matches!(outcome, Outcome::Failed(_));
    dir.write_exit(&watch.exit_record(outcome, out_of_memory))?;
    if failed {
        notify_agent("failed");
    }
    // The agent seals the layers of other containers, but it has stopped by now.
    if let Some(layer) = seal::layer_dir(&spec).filter(|_| watch.is_interrupted()) {
        seal::begin(layer)
            .and_then(|pending| seal::complete(pending.into_iter().collect()))
            .map_err(StageError::of("cannot sync the container's files"))?;
    }
    Ok(())
}

/// Runs a process sandbox until none of its processes is left. Also returns whether it ran out of memory.
fn run_process(
    dir: &SandboxDir,
    spec: &ShimSpec,
    watch: &mut Watch<'_>,
) -> Result<(Outcome, bool), StageError> {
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
            let ended = watch.attend(&mut Thawing { workload: &mut sandbox, thaw: &thaw })?;
            // The remaining processes are killed next.
            thaw(Signal::SIGKILL);
            sandbox.final_status()?.unwrap_or(ended)
        }
    };
    clear()?;
    kill_exec_processes(spec)?;
    Ok((outcome, spec.groups.iter().any(super::cgroup::Group::ran_out_of_memory)))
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
    const PAUSE: std::time::Duration = std::time::Duration::from_millis(5);
    if spec.namespaces {
        return Ok(());
    }
    loop {
        match kill_marked(spec) {
            Ok(0) => return Ok(()),
            Ok(_) => std::thread::sleep(PAUSE),
            Err(error) => return Err(StageError::of("cannot list processes")(error)),
        }
    }
}

impl Sandbox {
    /// Starts the second stage and reads its first status line, which is empty if it has become the workload.
    fn start(spec: &ShimSpec) -> Result<(Self, String), StageError> {
        if spec.namespaces {
            // For its children only: the shim stays where the agent can see it.
            unshare(CloneFlags::CLONE_NEWPID).map_err(StageError::of("cannot create a PID namespace"))?;
        }
        let log = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&spec.log)
            .map_err(StageError::of(format!("cannot open {}", spec.log.display())))?;
        let (reader, writer) = io::pipe().map_err(StageError::of("cannot create a pipe"))?;
        // Fork this single-threaded process, because loading a program of this size takes milliseconds.
        let main = match fork().map_err(StageError::of("cannot start the second stage"))? {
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
        status.read_line(&mut first).map_err(StageError::of("cannot read the status pipe"))?;
        Ok((Self { main, status }, first.trim_end().to_owned()))
    }

    /// The workload's outcome as reported by process 1 of the namespace, if there was one.
    fn final_status(mut self) -> Result<Option<Outcome>, StageError> {
        let mut last = String::new();
        // Every writer is dead, so this does not wait.
        self.status.read_line(&mut last).map_err(StageError::of("cannot read the status pipe"))?;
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
    fn ended(&mut self) -> Result<Option<Outcome>, StageError> {
        loop {
            match next_ended(WaitOptions::NOHANG).map_err(StageError::of("cannot wait for the sandbox"))? {
                Some((pid, outcome)) if pid == self.main.as_raw() => return Ok(Some(outcome)),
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
