//! The agent's side of published ports. It starts, recovers, restarts and stops a sandbox's forwarder
//! ([`sandkeeper_agent_shim`]).

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use procfs::process::Process;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_shim::{FORWARD, Forwarding, ShimProcess, read_record, write_record};
use sandkeeper_async::{Backoff, blocking};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, BufReader, Interest};
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::NetworkFault;
use crate::error::SetupError;

/// The longest that a forwarder may take to open its ports.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a killed forwarder may take to exit on a very busy host.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval for a killed forwarder.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The delay before a forwarder is restarted. If it exited with its sandbox, supervision stops meanwhile.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Controls a sandbox's forwarder through its files, so that a restarted agent finds it again.
#[derive(Clone, Debug)]
pub(super) struct Forwarder {
    dir: PathBuf,
    program: PathBuf,
}

impl Forwarder {
    /// The files in a sandbox's directory. `program` has the forwarder as a subcommand.
    pub(super) fn new(dir: &Path, program: &Path) -> Self {
        Self { dir: dir.to_owned(), program: program.to_owned() }
    }

    pub(super) fn process(&self) -> PathBuf {
        self.dir.join("forwarder.json")
    }

    fn lock(&self) -> PathBuf {
        self.dir.join("forwarder.lock")
    }

    fn spec(&self) -> PathBuf {
        self.dir.join("forward.json")
    }

    pub(super) fn write(&self, forwarding: &Forwarding) -> Result<(), FileFault> {
        write_record(&self.spec(), forwarding, sandkeeper_agent_base::files::Durability::UntilReboot)
    }

    /// The forwarder, if it is running.
    fn find(&self) -> io::Result<Option<OwnedFd>> {
        let Some(process) = read_record::<ShimProcess>(&self.process())? else { return Ok(None) };
        let Some(pid) = Pid::from_raw(process.pid) else { return Ok(None) };
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // The pidfd prevents PID reuse between this check and a signal.
        let same = Process::new(process.pid)
            .and_then(|process| process.stat())
            .is_ok_and(|stat| stat.starttime == process.start_ticks && stat.state != 'Z');
        Ok(same.then_some(handle))
    }

    /// Starts a forwarder and waits until its ports are open. After an error, it has exited.
    pub(super) async fn start(&self) -> Result<(), SetupError> {
        let forwarder = self.clone();
        let mut child = blocking(move || forwarder.spawn()).await.map_err(SetupError::with_source)?;
        let mut line = String::new();
        let read = match child.stdout.take() {
            Some(stdout) => timeout(START_TIMEOUT, BufReader::new(stdout).read_line(&mut line)).await,
            None => Ok(Ok(0)),
        };
        let reason = match (read, line.trim_end()) {
            (Ok(Ok(_)), "listening") => return Ok(()),
            (Ok(Ok(_)), line) if line.starts_with("failed ") => line["failed ".len()..].to_owned(),
            (Ok(Ok(_)), _) => "the port forwarder was killed before it opened the ports".to_owned(),
            (Ok(Err(error)), _) => format!("cannot read from the port forwarder: {error}"),
            (Err(_), _) => format!("the port forwarder did not open the ports within {START_TIMEOUT:?}"),
        };
        // It may have ended already.
        let _ = child.kill().await;
        Err(SetupError::new(reason))
    }

    fn spawn(&self) -> Result<tokio::process::Child, FileFault> {
        let stderr_file = self.dir.join("forwarder.err");
        let errors = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&stderr_file)
            .map_err(FileFault::of("create", &stderr_file))?;
        // Locked from before the forwarder starts until it exits, so none can be missed.
        let path = self.lock();
        let lock = File::create(&path).map_err(FileFault::of("create", &path))?;
        lock.try_lock().map_err(io::Error::from).map_err(FileFault::of("lock", &path))?;
        let mut command = std::process::Command::new(&self.program);
        command
            .arg0("sandkeeper")
            .args([FORWARD, "--spec"])
            .arg(self.spec())
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(lock))
            .stdout(Stdio::piped())
            .stderr(Stdio::from(errors));
        Command::from(command).kill_on_drop(false).spawn().map_err(FileFault::of("start", &self.program))
    }

    /// Stops the forwarder, if there is one. After `Ok`, its ports are free.
    pub(super) async fn stop(&self) -> Result<(), NetworkFault> {
        let forwarder = self.clone();
        let stopped = blocking(move || forwarder.stop_blocking()).await;
        stopped.map_err(NetworkFault::wrap("cannot stop the sandbox's port forwarder"))
    }

    fn stop_blocking(&self) -> io::Result<()> {
        let lock = match File::open(self.lock()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            lock => lock?,
        };
        let begun = Instant::now();
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(()),
                Err(TryLockError::WouldBlock) if begun.elapsed() < EXIT_TIMEOUT => {}
                Err(error) => return Err(error.into()),
            }
            // A forwarder that has just started may not have recorded its process id yet.
            if let Some(handle) = self.find()? {
                match pidfd_send_signal(&handle, Signal::KILL) {
                    Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Waits until the process has exited.
#[expect(
    deprecated,
    reason = "what takes its place is unsafe, because of descriptors that are not owned; this one is"
)]
async fn wait_for_exit(handle: OwnedFd) -> io::Result<()> {
    AsyncFd::with_interest(handle, Interest::READABLE)?.readable().await.map(|_| ())
}

/// Keeps a sandbox's forwarder running until it is stopped.
#[derive(Debug)]
pub(super) struct Supervisor {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Supervisor {
    /// Resumes the running forwarder, or starts one. `released`: the agent shuts down and leaves it running.
    pub(super) fn new(
        sandbox_id: &str,
        forwarder: Forwarder,
        released: &CancellationToken,
        tasks: &TaskTracker,
    ) -> Self {
        let stop = released.child_token();
        let task = tasks.spawn(supervise(sandbox_id.to_owned(), forwarder, stop.clone()));
        Self { stop, task }
    }

    /// Stops restarting the forwarder.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        // It can only fail by a panic, which was logged.
        let _ = self.task.await;
    }
}

/// A start in progress is awaited, because an unknown forwarder could not be stopped.
async fn supervise(sandbox_id: String, forwarder: Forwarder, stop: CancellationToken) {
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    loop {
        let to_find = forwarder.clone();
        let reason = match blocking(move || to_find.find()).await {
            Ok(Some(handle)) => {
                backoff.reset();
                match stop.run_until_cancelled(wait_for_exit(handle)).await {
                    None => return,
                    Some(Ok(())) => "the process exited".to_owned(),
                    Some(Err(error)) => error.to_string(),
                }
            }
            Ok(None) => match forwarder.start().await {
                Ok(()) => continue,
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        if stop.run_until_cancelled(sleep(backoff.advance())).await.is_none() {
            return;
        }
        tracing::warn!(sandbox_id, reason, "restarting the port forwarder of a sandbox");
    }
}
