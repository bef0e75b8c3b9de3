//! The agent's half of published ports: it starts a sandbox's forwarder ([`crate::shim`]), finds it again after a restart,
//! restarts it should it die, and ends it.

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
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, BufReader, Interest};
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::NetworkFault;

use crate::blocking::blocking;
use crate::files::FileFault;
use crate::shim::{FORWARD, Forwarding, ShimProcess, read_record, write_record};

/// The longest that a forwarder may take to open its ports.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// One that was killed is gone at once, unless the machine is very busy.
const END_DEADLINE: Duration = Duration::from_secs(10);
/// Between two looks at one that was killed.
const LOOK_AGAIN: Duration = Duration::from_millis(1);
/// Before a forwarder that has ended is restarted. One that has ended with its sandbox is told of that meanwhile.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The files of a forwarder.
#[derive(Clone, Debug)]
pub(super) struct Files {
    dir: PathBuf,
    program: PathBuf,
}

impl Files {
    /// In a sandbox's directory; `program` becomes the forwarder when its first arguments say so.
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
        write_record(&self.spec(), forwarding, crate::files::Durability::UntilReboot)
    }

    /// The forwarder, if it lives.
    fn find(&self) -> io::Result<Option<OwnedFd>> {
        let Some(process) = read_record::<ShimProcess>(&self.process())? else { return Ok(None) };
        let Some(pid) = Pid::from_raw(process.pid) else { return Ok(None) };
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // With the handle in hand the id can't become another's between this look and a signal.
        let same = Process::new(process.pid)
            .and_then(|process| process.stat())
            .is_ok_and(|stat| stat.starttime == process.start_ticks && stat.state != 'Z');
        Ok(same.then_some(handle))
    }

    /// Starts one and waits until its ports are open. `Err`: why they are not, for people; it is gone then.
    pub(super) async fn start(&self) -> Result<(), String> {
        let files = self.clone();
        let mut child =
            blocking(move || files.spawn()).await.map_err(|fault| format!("{fault}: {}", fault.source))?;
        let mut line = String::new();
        let read = match child.stdout.take() {
            Some(stdout) => timeout(START_DEADLINE, BufReader::new(stdout).read_line(&mut line)).await,
            None => Ok(Ok(0)),
        };
        let reason = match (read, line.trim_end()) {
            (Ok(Ok(_)), "listening") => return Ok(()),
            (Ok(Ok(_)), line) if line.starts_with("failed ") => line["failed ".len()..].to_owned(),
            (Ok(Ok(_)), _) => "the port forwarder was killed before it opened the ports".to_owned(),
            (Ok(Err(error)), _) => format!("cannot read from the port forwarder: {error}"),
            (Err(_), _) => format!("the port forwarder did not open the ports within {START_DEADLINE:?}"),
        };
        // It may have ended already.
        let _ = child.kill().await;
        Err(reason)
    }

    fn spawn(&self) -> Result<tokio::process::Child, FileFault> {
        let stderr_file = self.dir.join("forwarder.err");
        let errors = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&stderr_file)
            .map_err(FileFault::of("create", &stderr_file))?;
        // Locked for as long as the forwarder lives, from before it is born: so none can be overlooked.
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

    /// Ends the forwarder, if there is one. When this returns `Ok`, its ports are free.
    pub(super) async fn end(&self) -> Result<(), NetworkFault> {
        let files = self.clone();
        let ended = blocking(move || files.end_here()).await;
        ended.map_err(NetworkFault::of("cannot stop the sandbox's port forwarder"))
    }

    fn end_here(&self) -> io::Result<()> {
        let lock = match File::open(self.lock()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            lock => lock?,
        };
        let begun = Instant::now();
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(()),
                Err(TryLockError::WouldBlock) if begun.elapsed() < END_DEADLINE => {}
                Err(error) => return Err(error.into()),
            }
            // One that has just been started has yet to say which process it is.
            if let Some(handle) = self.find()? {
                match pidfd_send_signal(&handle, Signal::KILL) {
                    Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            std::thread::sleep(LOOK_AGAIN);
        }
    }
}

/// Until the process is gone.
#[expect(
    deprecated,
    reason = "what takes its place is unsafe, because of descriptors that are not owned; this one is"
)]
async fn gone(handle: OwnedFd) -> io::Result<()> {
    AsyncFd::with_interest(handle, Interest::READABLE)?.readable().await.map(|_| ())
}

/// Sees to it that a sandbox's ports are served, until it is told to stop.
#[derive(Debug)]
pub(super) struct Supervisor {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Supervisor {
    /// Takes up the forwarder that is there, or starts one. `released`: the agent ends, and the forwarder goes on.
    pub(super) fn new(
        sandbox_id: &str,
        files: Files,
        released: &CancellationToken,
        tasks: &TaskTracker,
    ) -> Self {
        let stop = released.child_token();
        let task = tasks.spawn(keep(sandbox_id.to_owned(), files, stop.clone()));
        Self { stop, task }
    }

    /// From here on nobody restarts it.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        // It has no way to fail but a panic, which was logged.
        let _ = self.task.await;
    }
}

/// A start that has begun is waited for: a forwarder that nobody knows of yet could not be ended.
async fn keep(sandbox_id: String, files: Files, stop: CancellationToken) {
    let mut pause = FIRST_PAUSE;
    loop {
        let looked = files.clone();
        let reason = match blocking(move || looked.find()).await {
            Ok(Some(handle)) => {
                pause = FIRST_PAUSE;
                match stop.run_until_cancelled(gone(handle)).await {
                    None => return,
                    Some(Ok(())) => "the process exited".to_owned(),
                    Some(Err(error)) => error.to_string(),
                }
            }
            Ok(None) => match files.start().await {
                Ok(()) => continue,
                Err(reason) => reason,
            },
            Err(error) => error.to_string(),
        };
        if stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
        tracing::warn!(sandbox_id, reason, "restarting the port forwarder of a sandbox");
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}
