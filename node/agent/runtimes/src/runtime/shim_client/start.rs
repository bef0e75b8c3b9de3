//! Starts a guard, and reads its first status lines.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::message_error;
use sandkeeper_agent_shim::fork_client::{self, ForkClient};
use sandkeeper_agent_shim::{Instructions, Outcome, SandboxDir, ShimProcess};
use sandkeeper_async::blocking;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;

use super::{GuardHandle, Guarded, handle};

/// The longest that a start may take before it counts as failed.
const START_DEADLINE: Duration = Duration::from_secs(30);

message_error! {
    /// Why a guard has not confirmed a step of its start.
    pub(in crate::runtime) struct GuardError;
}

/// A guard that has been started, but has not confirmed it yet.
#[derive(Debug)]
pub(in crate::runtime) struct Start {
    dir: SandboxDir,
    process: ShimProcess,
    /// Taken on the first read, which needs an async runtime.
    alive: Option<File>,
    fifo: Option<BufReader<pipe::Receiver>>,
}

impl Start {
    /// Starts a guard for the sandbox of this directory, which has been [prepared](super::prepare). `stage`: its first argument; `spec`:
    /// the file that it reads. Blocks.
    pub(in crate::runtime) fn new(
        client: &ForkClient,
        dir: SandboxDir,
        stage: &str,
        spec: &Path,
    ) -> Result<Self, FileFault> {
        let alive = handle::open_alive(&dir).map_err(FileFault::of("open", &dir.alive()))?;
        let stderr_file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(dir.stderr_file())
            .map_err(FileFault::of("create", &dir.stderr_file()))?;
        // Only the guard keeps the write end: this copy is closed on return. It is also opened for reading, so that the
        // guard can write without an agent.
        let writer = OpenOptions::new()
            .read(true)
            .write(true)
            .open(dir.alive())
            .map_err(FileFault::of("open", &dir.alive()))?;
        let nothing = fork_client::nothing().map_err(FileFault::of("open", Path::new("/dev/null")))?;
        let arguments = ["sandkeeper", stage, "--spec"].map(OsStr::new);
        let arguments = [&arguments[..], &[spec.as_os_str()]].concat();
        let process = client
            .start(&arguments, [writer.as_fd(), nothing.as_fd(), stderr_file.as_fd()])
            .map_err(FileFault::of("start", &client.program))?;
        Ok(Self { dir, process, alive: Some(alive), fifo: None })
    }

    /// Waits until the guard sends `expected`. After an error, it has exited.
    pub(in crate::runtime) async fn wait_for(&mut self, expected: &str) -> Result<(), GuardError> {
        self.wait_within(START_DEADLINE, expected).await
    }

    /// Like [`Self::wait_for`], with another timeout.
    pub(in crate::runtime) async fn wait_within(
        &mut self,
        limit: Duration,
        expected: &str,
    ) -> Result<(), GuardError> {
        if let Some(alive) = self.alive.take() {
            match pipe::Receiver::from_file(alive) {
                Ok(receiver) => self.fifo = Some(BufReader::new(receiver)),
                Err(error) => {
                    return Err(self.abandon(format!("cannot read from the sandbox's guard: {error}")).await);
                }
            }
        }
        let Some(fifo) = &mut self.fifo else { return Err("the sandbox's guard has exited".into()) };
        let mut line = String::new();
        match tokio::time::timeout(limit, fifo.read_line(&mut line)).await {
            Err(_) => {
                Err(self.abandon(format!("timed out after {limit:?} waiting for the process to start")).await)
            }
            Ok(Err(error)) => {
                Err(self.abandon(format!("cannot read from the sandbox's guard: {error}")).await)
            }
            Ok(Ok(_)) if line.trim_end() == expected => Ok(()),
            Ok(Ok(_)) => {
                until_gone(fifo).await;
                let dir = self.dir.clone();
                Err(blocking(move || why_it_failed(&dir)).await.into())
            }
        }
    }

    /// Waits until a guard that has confirmed its start has exited.
    pub(in crate::runtime) async fn gone(&mut self) {
        if let Some(fifo) = &mut self.fifo {
            // After an error, it can no longer be watched either.
            let _ = tokio::io::copy(fifo, &mut tokio::io::sink()).await;
        }
    }

    /// Signals the guard to reread its files.
    pub(in crate::runtime) async fn wake(&self) {
        let process = self.process;
        // The next read detects if it has exited.
        blocking(move || process.signal(Signal::SIGHUP)).await;
    }

    /// Stops the guard, and returns the error with `reason`.
    pub(in crate::runtime) async fn abandon(&mut self, reason: String) -> GuardError {
        let process = self.process;
        blocking(move || process.signal(Signal::SIGKILL)).await;
        if let Some(fifo) = &mut self.fifo {
            until_gone(fifo).await;
        }
        GuardError { reason }
    }

    /// Starts to watch the guard, which has `instructions`.
    pub(in crate::runtime) fn watch<G: Guarded>(
        self,
        shared: &Arc<G>,
        sandbox_id: &str,
        instructions: Instructions,
    ) -> Result<(), GuardError> {
        let Some(fifo) = self.fifo else {
            return Err("the sandbox's guard has not confirmed its start".into());
        };
        let handle = Arc::new(GuardHandle::new(sandbox_id.to_owned(), self.dir, self.process, instructions));
        // All status lines have been read. Only the end of the FIFO matters now.
        handle::watch(shared, handle, fifo.into_inner());
        Ok(())
    }
}

/// Waits until the guard, the FIFO's only writer, has exited.
async fn until_gone(fifo: &mut BufReader<pipe::Receiver>) {
    // Stop waiting after a read error or the timeout.
    let _ = tokio::time::timeout(START_DEADLINE, tokio::io::copy(fifo, &mut tokio::io::sink())).await;
}

fn why_it_failed(dir: &SandboxDir) -> String {
    if let Ok(Some(record)) = dir.read_exit()
        && let Outcome::Failed(reason) = record.outcome
    {
        return reason;
    }
    let stderr = fs::read_to_string(dir.stderr_file()).unwrap_or_default();
    match stderr.trim() {
        "" => "the sandbox's guard was killed before it started the workload".to_owned(),
        stderr => format!("the sandbox's guard failed: {stderr}"),
    }
}
