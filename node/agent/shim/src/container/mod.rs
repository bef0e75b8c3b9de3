//! The shim of a container, and what else only containers need. Those of containerd get a [`guard`] instead.
//!
//! ```text
//! shim ──forks──► launcher: mounts the root, becomes `crun run --detach` ──► first process
//! ```
//! The OCI runtime exits once the container runs. The shim is a subreaper, so it then is the parent of the first
//! process. It copies the output to the log, enforces the deadlines, and records the exit.

mod devices;
pub mod download;
pub(crate) mod guard;
mod host_mounts;
mod launcher;
pub mod nesting;
pub mod on_demand;
mod oom;
mod output;
mod poststop;
mod probe;
mod public_bundle;
pub mod restore;
pub mod rootless;
pub mod shown_limits;
pub(super) mod step;

use std::fs::{self, File};
use std::io::{self, PipeReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use fork::{Fork, fork};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::Signal;
use rustix::process::WaitOptions;

use self::guard::handles_signal;
pub use self::host_mounts::has_idmapped_mounts;
pub(super) use self::launcher::relay;
use self::on_demand::Lookups;
use self::oom::OomWatch;
pub use self::probe::check_host;
pub(super) use self::probe::probe;
pub use super::container_spec::{
    ContainerSpec, DeviceNode, Devices, Flavor, Hook, MountIds, MountedHostDir, MountedImage, Nesting,
    OciProgram, OnDemand, Restore, ShownLimits, Source,
};
use crate::cgroup::Group;
use crate::forking::children::{ChildExit, kill_children, kill_remaining, outcome_of, reap_next};
use crate::watch::thawing::{self, Thawing};
use crate::watch::{Watch, Workload, WorkloadExit, notify_agent};
use crate::{Outcome, SandboxDir, ShimProcess, ShimSpec, StageError};

/// How long the last output may take to reach the log.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a container until none of its processes is left.
pub(super) fn run(
    dir: &SandboxDir,
    spec: &ShimSpec,
    container: &ContainerSpec,
    watch: &mut Watch<'_>,
) -> Result<WorkloadExit, StageError> {
    let locks = container.image_mounts.iter().map(|image| &image.layers_lock).chain([&container.layers_lock]);
    let layers: io::Result<Vec<_>> =
        locks.map(|path| File::open(path).and_then(|layers| layers.lock_shared().map(|()| layers))).collect();
    let _layers = layers.map_err(StageError::context("cannot lock the image's layers"))?;
    super::seal::remove(spec).map_err(StageError::context("cannot mark the writable layer as in use"))?;
    let meminfo = shown_limits::generate(dir, spec, container)
        .map_err(StageError::context("cannot generate the files for --show-limits"))?;
    let launch =
        Launch::start(dir, spec, container).map_err(StageError::context("cannot start the OCI runtime"))?;
    if let Some(meminfo) = meminfo {
        meminfo.keep_current().map_err(StageError::context("cannot start a thread"))?;
    }
    // The OOM killer must spare the shim, which enforces the deadlines. Without the privilege, this has no effect.
    let _ = fs::write("/proc/self/oom_score_adj", "-999");
    let mut workload =
        Container { dir, spec, settings: container, launch: Some(launch), running: None, reaped: Vec::new() };
    let thaw = |signal| thawing::processes(dir, spec, signal);
    let outcome = watch.wait_for_exit(&mut Thawing { workload: &mut workload, thaw: &thaw });
    thaw(Signal::SIGKILL);
    kill_remaining()?;
    if let Some(devices) = container.devices.as_ref().filter(|devices| !devices.poststop.is_empty()) {
        poststop::run(&devices.poststop, dir, &spec.sandbox.sandbox_id);
        kill_remaining()?;
    }
    let Some(Running { copied, oom, .. }) = workload.running else {
        return Ok(WorkloadExit { outcome: outcome?, out_of_memory: false });
    };
    // This returns when the copying thread drops the sender.
    let _ = copied.recv_timeout(LAST_OUTPUT_TIMEOUT);
    let outcome = outcome?;
    let out_of_memory = match oom {
        Some(oom) => oom.was_fatal(),
        None => spec.groups.iter().any(Group::ran_out_of_memory),
    };
    Ok(WorkloadExit { outcome, out_of_memory })
}

/// The launcher, and the read ends of its standard streams, which the container inherits.
struct Launch {
    pid: i32,
    output: PipeReader,
    /// `None`: errors go to `output`.
    errors: Option<File>,
}

impl Launch {
    fn start(dir: &SandboxDir, spec: &ShimSpec, container: &ContainerSpec) -> io::Result<Self> {
        let (output, stdout) = io::pipe()?;
        // Container root could not open /dev/stdout otherwise.
        fchown(&stdout, Some(container.root), Some(container.root))?;
        let report = || File::options().read(true).write(true).open(dir.start_report());
        let errors = container.reports_start.then(report).transpose()?;
        let lookups = Lookups::open(spec, container)?;
        if let Fork::Parent(pid) = fork()? {
            lookups.map_or(Ok(()), Lookups::serve)?;
            return Ok(Self { pid, output, errors });
        }
        drop(output);
        let streams = launcher::Streams { stdout: &stdout, stderr: errors.as_ref() };
        launcher::become_runtime(dir, spec, container, streams, lookups.map(Lookups::into_mount).as_ref())
    }

    /// The last line that the launcher has printed, or else logged.
    fn message(self, dir: &SandboxDir) -> Option<String> {
        let errors = self.errors.unwrap_or_else(|| OwnedFd::from(self.output).into());
        fcntl(&errors, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).ok()?;
        restore::first_error(&dir.path().join(restore::LOG))
            .or_else(|| launcher::last_line(errors))
            .or_else(|| launcher::last_logged_line(dir))
    }
}

/// A container that the OCI runtime has started.
struct Running {
    pid: i32,
    /// Closed when all output is in the log.
    copied: Receiver<()>,
    oom: Option<OomWatch>,
}

struct Container<'a> {
    dir: &'a SandboxDir,
    spec: &'a ShimSpec,
    settings: &'a ContainerSpec,
    launch: Option<Launch>,
    running: Option<Running>,
    /// The children that have exited. The first process may do so before its id is known.
    reaped: Vec<ChildExit>,
}

impl Container<'_> {
    /// Takes the container over from the OCI runtime.
    fn adopt(&mut self, launch: Launch) -> Result<(), StageError> {
        let pid = launcher::first_pid(self.dir)
            .map_err(StageError::context("cannot read the container's process id"))?;
        if let Some(first) = ShimProcess::find(pid).filter(|_| outcome_of(&self.reaped, pid).is_none()) {
            self.dir.write_first_process(&first)?;
        }
        // A separate thread keeps a hung disk from delaying the deadlines.
        let (sender, copied) = channel();
        let log = self.spec.log.clone();
        let limit = self.settings.log_bytes;
        let copy = move || {
            output::copy(launch.output, &log, limit);
            drop(sender);
        };
        std::thread::Builder::new().spawn(copy).map_err(StageError::context("cannot start a thread"))?;
        notify_agent("started");
        let groups = self.settings.nesting.as_ref().map_or(&self.spec.groups, |nesting| &nesting.groups);
        if self.settings.nesting.is_some()
            && !self.settings.reports_start
            && let Some(root) = groups.first()
        {
            // No supervisor does this. An init system may do it first, so a failure means nothing.
            let root = root.path.clone();
            std::thread::spawn(move || nesting::groups::leave_root(&root));
        }
        // Without a limit, only a host that is out of memory kills processes, which does not merit a thread.
        let oom = (self.spec.sandbox.memory_bytes > 0).then(|| OomWatch::start(groups, pid));
        self.running = Some(Running { pid, copied, oom });
        Ok(())
    }
}

impl Workload for Container<'_> {
    fn signal(&self, signal: Signal) {
        // Until the container runs, the launcher is killed instead. A failure is retried with the next SIGKILL.
        let Some(Running { pid, .. }) = self.running else {
            let _ = kill_children();
            return;
        };
        let stop = self.settings.stop_signal;
        // A process that ignores the stop signal would only waste the grace period.
        let is_graceful = signal != Signal::SIGKILL && handles_signal(pid, stop);
        // It has not been reaped, so the id is still its own.
        let _ = sandkeeper_ioctls::send_signal(pid, if is_graceful { stop } else { Signal::SIGKILL as i32 });
    }

    fn poll_exit(&mut self) -> Result<Option<Outcome>, StageError> {
        let has_children = loop {
            match reap_next(WaitOptions::NOHANG) {
                Ok(Some(child)) => self.reaped.push(child),
                other => break other.is_ok(),
            }
        };
        if let Some(outcome) = self.launch.as_ref().and_then(|launch| outcome_of(&self.reaped, launch.pid))
            && let Some(launch) = self.launch.take()
        {
            if outcome != Outcome::Exited(0) {
                let reason = if self.spec.groups.iter().any(Group::ran_out_of_memory) {
                    format!("out of memory (limit {} KiB)", self.spec.sandbox.memory_bytes >> 10)
                } else {
                    let silence = || "the OCI runtime ended without a message".to_owned();
                    launcher::with_selinux_hint(launch.message(self.dir).unwrap_or_else(silence))
                };
                if outcome == Outcome::Exited(launcher::HOST_FAULT_EXIT_CODE) {
                    return Err(StageError::context("cannot set up the container")(io::Error::other(reason)));
                }
                return Ok(Some(Outcome::Failed(reason)));
            }
            self.adopt(launch)?;
            if self.settings.restore.is_some() {
                let files = self.dir.path().join(restore::FILES);
                // A separate thread keeps a slow disk from delaying the deadlines.
                std::thread::spawn(move || fs::remove_dir_all(files));
            }
        }
        let Some(Running { pid, .. }) = self.running else { return Ok(None) };
        let outcome = match outcome_of(&self.reaped, pid) {
            Some(Outcome::Exited(code)) => Some(Outcome::of_container(code.unsigned_abs())),
            None if !has_children => Some(Outcome::Failed("exited with an unknown status".to_owned())),
            other => other,
        };
        self.reaped.clear();
        Ok(outcome)
    }
}
