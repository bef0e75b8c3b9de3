//! The agent's handle on a running guard: it delivers instructions and detects the guard's exit.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_shim::{ExitRecord, Instructions, Outcome, SandboxDir, ShimProcess, VERSION};
use sandkeeper_async::blocking;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::{Exited, Guarded, Guards, RuntimeFault};
use crate::runtime::liveness::Liveness;

/// The delay before a failed step after a sandbox's exit is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How many times to poll for a running guard's `shim.json`, which is the first file that it writes.
const MAX_POLLS: u32 = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A guard that is running, or has just exited.
#[derive(Debug)]
pub(in crate::runtime) struct GuardHandle {
    sandbox_id: String,
    dir: SandboxDir,
    process: ShimProcess,
    /// The newest instructions, delivered or not.
    wanted: Mutex<Instructions>,
    /// Held while instructions are written, so that an older set never replaces a newer one.
    delivering: tokio::sync::Mutex<()>,
    liveness: Liveness,
}

impl GuardHandle {
    pub(in crate::runtime) fn new(
        sandbox_id: String,
        dir: SandboxDir,
        process: ShimProcess,
        instructions: Instructions,
    ) -> Self {
        Self {
            liveness: Liveness::new(&dir, process),
            sandbox_id,
            dir,
            process,
            wanted: Mutex::new(instructions),
            delivering: tokio::sync::Mutex::default(),
        }
    }

    /// The newest instructions.
    pub(in crate::runtime) fn wanted(&self) -> Instructions {
        self.wanted.lock().clone()
    }

    /// Changes the instructions, without delivering them.
    pub(in crate::runtime) fn want(&self, change: impl FnOnce(&mut Instructions)) {
        change(&mut self.wanted.lock());
    }

    /// Writes the newest instructions and signals the guard to read them. SIGTERM is sent even if the write fails,
    /// because this sandbox may be what filled the disk.
    pub(in crate::runtime) async fn deliver(self: &Arc<Self>, signal: Signal) -> Result<(), RuntimeFault> {
        let _permit = self.delivering.lock().await;
        let handle = Arc::clone(self);
        blocking(move || {
            let wanted = handle.wanted();
            if !handle.liveness.ended.is_cancelled() {
                match handle.dir.write_instructions(&wanted) {
                    Err(fault) if signal == Signal::SIGTERM => {
                        tracing::warn!(sandbox_id = handle.sandbox_id, %fault, source = %fault.source, "cannot write the shim's instructions; the sandbox stops with its previous \
                         grace period");
                    }
                    written => written?,
                }
                handle.signal(signal);
            }
            Ok(())
        })
        .await
    }

    /// Fails while no guard is running.
    pub(super) fn check_guard(&self) -> Result<(), RuntimeFault> {
        if self.process.pid > 0 {
            return Ok(());
        }
        Err(RuntimeFault::processes(&self.sandbox_id, "no guard is running"))
    }

    /// The guard's process.
    pub(in crate::runtime) fn process(&self) -> ShimProcess {
        self.process
    }

    /// Whether the sandbox has exited or is frozen.
    pub(in crate::runtime) fn liveness(&self) -> Liveness {
        self.liveness.clone()
    }

    /// Waits until the guard and all processes of the sandbox have exited.
    pub(in crate::runtime) async fn ended(&self) {
        self.liveness.ended.cancelled().await;
    }

    /// Signals the guard if it is still running. Reads /proc.
    pub(in crate::runtime) fn signal(&self, signal: Signal) {
        if !self.liveness.ended.is_cancelled() {
            self.process.signal(signal);
        }
    }
}

/// A guard that was found running.
pub(in crate::runtime) struct LiveGuard {
    /// The read end of its `alive` FIFO, which ends when the guard exits.
    pub(in crate::runtime) alive: File,
    pub(in crate::runtime) process: ShimProcess,
}

/// Finds a guard that predates this agent process. `None`: no guard is running. Blocks.
pub(in crate::runtime) fn live_guard(
    sandbox_id: &str,
    dir: &SandboxDir,
) -> Result<Option<LiveGuard>, RuntimeFault> {
    let path = dir.alive();
    let mut alive = match open_alive(dir) {
        Ok(alive) => alive,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(FileFault::of("open", &path)(error).into()),
    };
    let exit = dir.path().join("exit.json");
    if dir.read_exit().map_err(FileFault::of("read", &exit))?.is_some() {
        // A guard writes this record last, so the sandbox has exited even if the guard is still there.
        return Ok(None);
    }
    for _ in 0..MAX_POLLS {
        if !has_writer(&mut alive).map_err(FileFault::of("read", &path))? {
            return Ok(None);
        }
        let path = dir.path().join("shim.json");
        if let Some(process) = dir.read_process().map_err(FileFault::of("read", &path))? {
            return Ok(Some(LiveGuard { alive, process }));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(RuntimeFault::processes(sandbox_id, "the guard is running, but has not recorded its process id"))
}

/// Opens the read end of a sandbox's `alive` FIFO without waiting for a writer.
pub(super) fn open_alive(dir: &SandboxDir) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(dir.alive())
}

/// Whether the FIFO has a writer, which is the guard. Discards pending data.
fn has_writer(alive: &mut File) -> io::Result<bool> {
    let mut buffer = [0u8; 64];
    loop {
        match alive.read(&mut buffer) {
            Ok(0) => return Ok(false),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads the instructions in `dir`. They exist whenever a guard is running.
pub(in crate::runtime) fn instructions(dir: &SandboxDir) -> Result<Instructions, RuntimeFault> {
    let path = dir.path().join("instructions.json");
    dir.read_instructions()
        .and_then(|read| read.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(FileFault::of("read", &path))
        .map_err(Into::into)
}

/// Watches a guard that predates this agent process. It is signalled to reread its instructions, because the previous
/// agent may have been killed between writing them and signalling.
pub(in crate::runtime) async fn resume<G: Guarded>(
    shared: &Arc<G>,
    handle: GuardHandle,
    alive: pipe::Receiver,
) {
    let handle = Arc::new(handle);
    watch(shared, Arc::clone(&handle), alive);
    blocking(move || handle.signal(Signal::SIGHUP)).await;
}

/// Watches a guard until it exits, then reports how the sandbox ended.
pub(in crate::runtime) fn watch<G: Guarded>(
    shared: &Arc<G>,
    handle: Arc<GuardHandle>,
    alive: pipe::Receiver,
) {
    watch_from(shared, handle, wait_for_end(alive));
}

/// Reports how a recovered sandbox without a guard ended, once that is certain. Its processes may still be blocked on
/// a device.
pub(in crate::runtime) fn watch_orphan<G: Guarded>(
    shared: &Arc<G>,
    sandbox_id: &str,
    instructions: Instructions,
) {
    // No process has id 0, so signals go nowhere.
    let nobody = ShimProcess { version: VERSION, pid: 0, start_ticks: 0, thaws: false };
    let handle =
        GuardHandle::new(sandbox_id.to_owned(), shared.guards().dir(sandbox_id), nobody, instructions);
    watch_from(shared, Arc::new(handle), std::future::ready(()));
}

fn watch_from<G: Guarded>(
    shared: &Arc<G>,
    handle: Arc<GuardHandle>,
    gone: impl Future<Output = ()> + Send + 'static,
) {
    let guards = shared.guards();
    guards.handles().insert(handle.sandbox_id.clone(), Arc::clone(&handle));
    shared.watched(&handle.sandbox_id);
    guards.watchers.spawn(watch_until_released(Arc::clone(shared), handle, gone));
}

async fn watch_until_released<G: Guarded>(
    shared: Arc<G>,
    handle: Arc<GuardHandle>,
    gone: impl Future<Output = ()>,
) {
    let id = handle.sandbox_id.clone();
    let guards = shared.guards();
    let exit = tokio::select! {
        // The guard keeps running, and the next agent recovers it.
        () = guards.released.cancelled() => return,
        exit = async {
            gone.await;
            let exit = retry_how_it_ended(&shared, &id).await;
            if exit.is_some() {
                retry_disconnect(guards, &id).await;
                retry_release_volumes(&*shared, &id).await;
            }
            exit
        } => exit,
    };
    let Some(exit) = exit else {
        // A new guard has replaced this one.
        handle.liveness.ended.cancel();
        return;
    };
    guards.handles().remove(&id);
    handle.liveness.ended.cancel();
    tokio::select! {
        () = guards.released.cancelled() => {}
        // The receiver is closed only when the agent shuts down.
        _ = guards.exits.send(Exited { sandbox_id: id, exit }) => {}
    }
}

async fn wait_for_end(mut alive: pipe::Receiver) {
    let mut buffer = [0u8; 64];
    loop {
        match alive.read(&mut buffer).await {
            Ok(1..) => {}
            Ok(0) => break,
            Err(error) => {
                tracing::error!(%error, "cannot read a guard's FIFO");
                break;
            }
        }
    }
}

/// Retries until the outcome is known, because an exit must never be reported early.
async fn retry_how_it_ended<G: Guarded>(shared: &Arc<G>, sandbox_id: &str) -> Option<Ended> {
    loop {
        match shared.how_it_ended(sandbox_id).await {
            Ok(exit) => return exit,
            Err(fault) => {
                let fault = fault.with_causes();
                tracing::error!(sandbox_id, fault, "cannot determine whether a sandbox has exited; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Removes the network before the exit is reported, because the leader may then reassign the sandbox's ports.
async fn retry_disconnect(guards: &Guards, sandbox_id: &str) {
    while let Err(fault) = guards.networks.detach(sandbox_id).await {
        let fault = with_causes(&fault);
        tracing::error!(sandbox_id, fault, "cannot remove the network of an exited sandbox; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Releases the volumes before the exit is reported, because the leader may then attach them to another sandbox.
async fn retry_release_volumes(shared: &impl Guarded, sandbox_id: &str) {
    while let Err(fault) = shared.release_volumes(sandbox_id).await {
        let fault = fault.with_causes();
        tracing::error!(sandbox_id, fault, "cannot release the volumes of an exited sandbox; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reads the exit record. `None`: there is none, because the guard was killed.
pub(in crate::runtime) async fn recorded_end(dir: SandboxDir) -> Result<Option<Ended>, RuntimeFault> {
    let path = dir.path().join("exit.json");
    let record = blocking(move || dir.read_exit()).await.map_err(FileFault::of("read", &path))?;
    Ok(record.as_ref().map(describe))
}

/// The exit code for SIGKILL, by shell convention.
const KILLED: i32 = 128 + 9;

/// Converts an exit record into what is reported to the leader.
pub fn describe(record: &ExitRecord) -> Ended {
    let (exit_code, how) = match &record.outcome {
        Outcome::Exited(code) => (Some(*code), format!("exited with code {code}")),
        Outcome::Signalled(number) => {
            let name = Signal::try_from(*number).map_or("a signal", Signal::as_str);
            (Some(128 + number), format!("killed by {name} ({number})"))
        }
        Outcome::Failed(reason) => (None, reason.clone()),
    };
    // The kernel may have killed one process long ago, while the workload went on.
    let ExitRecord { expired, lease_over, below_memory_limit, .. } = *record;
    let out_of_memory = record.out_of_memory && exit_code == Some(KILLED) && !expired && !lease_over;
    let reason = if expired {
        format!("expired: {how}")
    } else if lease_over {
        format!("lease expired without contact with a leader: {how}")
    } else if out_of_memory {
        "out of memory".to_owned()
    } else {
        how
    };
    Ended { exit_code, reason, expired, lease_over, out_of_memory, below_memory_limit, saved_memory: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_has_a_code_and_a_reason() {
        let exit = |outcome, expired, out_of_memory| {
            describe(&ExitRecord { expired, out_of_memory, ..ExitRecord::now(outcome) })
        };
        let of = |exit: Ended| (exit.exit_code, exit.reason);
        assert_eq!(of(exit(Outcome::Exited(3), false, false)), (Some(3), "exited with code 3".to_owned()));
        assert_eq!(of(exit(Outcome::Signalled(9), false, true)), (Some(137), "out of memory".to_owned()));
        let after_a_child = exit(Outcome::Exited(0), false, true);
        assert_eq!(after_a_child.reason, "exited with code 0", "it has outlived the one that was killed");
        assert_eq!(
            of(exit(Outcome::Signalled(15), true, true)),
            (Some(143), "expired: killed by SIGTERM (15)".to_owned())
        );
    }
}
