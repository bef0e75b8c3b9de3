//! Shims that all sandboxes of an agent share: one for tasks, one for jobs, and the egress proxy.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! Each run of an agent starts its own on first use. Those of earlier runs finish their work and exit, so a restart and an
//! upgrade take the same path (`docs/develop/decisions/069-tasks-that-resume.md`). A shim listens on
//! `DATA/shims/STAGE-PID-TICKS.sock`, and may have a directory of the same stem. It logs to `DATA/shims/STAGE.err`.
//! The *stage* is its first argument, which names its kind: [`TASKS`], [`JOBS`] or [`EGRESS`].

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod log;
pub mod message;
mod server;

use std::fs::{self, File};
use std::io::{self, ErrorKind, PipeWriter};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sandkeeper_agent_base::files;
use sandkeeper_agent_shim::{ShimProcess, VERSION};
use sandkeeper_async::blocking;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

pub use self::server::{accept, listener, main, report, serve};

/// The first argument of each kind of shim.
pub const TASKS: &str = "shim-tasks";
pub const JOBS: &str = "shim-jobs";
pub const EGRESS: &str = "shim-egress";
const DIRECTORY: &str = "shims";
/// How long a shim's queue of connections may stay full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY: Duration = Duration::from_millis(10);
/// The only variables that a shim inherits. The first two select the authorities that the proxy trusts.
const INHERITED: [&str; 3] = ["SSL_CERT_FILE", "SSL_CERT_DIR", sandkeeper_failpoints::VARIABLE];

/// The shims of one kind.
#[derive(Debug)]
pub struct SharedShim {
    stage: &'static str,
    program: PathBuf,
    data_dir: PathBuf,
    /// Its descriptor gives the sockets paths that are short enough.
    dir: File,
    /// The shim of this run of the agent.
    own: Mutex<Option<Spawned>>,
}

/// What [`SharedShim::discover`] has found.
pub struct Discovered {
    pub shim: SharedShim,
    /// The shims of earlier runs that still run, oldest first.
    pub running: Vec<ShimProcess>,
}

/// A shim that this run of the agent has started.
#[derive(Debug)]
pub struct Spawned {
    pub process: ShimProcess,
    /// Closing it tells the shim that the agent is gone.
    pub lifeline: PipeWriter,
}

/// A connection to a shim.
pub struct Connection {
    pub process: ShimProcess,
    pub socket: UnixStream,
}

/// The name of a shim in paths and messages: `PID-TICKS`, where the ticks are its start time.
pub fn format_name(process: ShimProcess) -> String {
    format!("{}-{}", process.pid, process.start_ticks)
}

/// The inverse of [`format_name`].
pub fn parse_name(name: &str) -> Option<ShimProcess> {
    let (pid, ticks) = name.split_once('-')?;
    Some(ShimProcess {
        version: VERSION,
        pid: pid.parse().ok()?,
        start_ticks: ticks.parse().ok()?,
        thaws: true,
    })
}

/// Whether a failure to connect proves that the shim has exited.
pub fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

/// Where the shims of one kind log.
pub fn log_path(data_dir: &Path, stage: &str) -> PathBuf {
    data_dir.join(DIRECTORY).join(format!("{stage}.err"))
}

/// The directory that the calling shim may create. Blocks.
pub fn own_directory(data_dir: &Path, stage: &str) -> io::Result<PathBuf> {
    let own = ShimProcess::find(std::process::id().cast_signed()).ok_or(ErrorKind::NotFound)?;
    Ok(data_dir.join(DIRECTORY).join(format!("{stage}-{}", format_name(own))))
}

impl SharedShim {
    /// Finds the shims of earlier runs, and removes the files of those that have exited.
    pub async fn discover(
        stage: &'static str,
        program: &Path,
        data_dir: &Path,
    ) -> Result<Discovered, files::FileFault> {
        let path = data_dir.join(DIRECTORY);
        let opened = blocking(move || {
            files::create_private_directory(&path)?;
            let list = || {
                Ok((
                    File::open(&path)?,
                    fs::read_dir(&path)?.flatten().map(|entry| entry.path()).collect::<Vec<_>>(),
                ))
            };
            list().map_err(files::FileFault::of("list", &path))
        });
        let (dir, paths) = opened.await?;
        let shim = Self {
            stage,
            program: program.to_owned(),
            data_dir: data_dir.to_owned(),
            dir,
            own: Mutex::default(),
        };
        let process_of =
            |path: &Path| parse_name(path.file_stem()?.to_str()?.strip_prefix(stage)?.strip_prefix('-')?);
        let mut running = Vec::new();
        for path in paths {
            // A shim may have both a socket and a directory. Logs, and the files of other kinds, have no such name.
            let Some(process) = process_of(&path) else { continue };
            if shim.connect_to(process).await.is_err_and(|error| is_gone(&error)) {
                blocking(move || files::remove(&path)).await?;
            } else if !running.contains(&process) {
                running.push(process);
            }
        }
        running.sort_by_key(|process| process.start_ticks);
        Ok(Discovered { shim, running })
    }

    /// Connects to the shim of this run, and starts one if there is none.
    pub async fn connect_or_spawn(&self) -> io::Result<Connection> {
        let mut own = self.own.lock().await;
        if let Some(Spawned { process, .. }) = *own {
            match self.connect_to(process).await {
                Err(error) if is_gone(&error) => {
                    let log = log_path(&self.data_dir, self.stage);
                    tracing::warn!(self.stage, log = %log.display(), "a shim has exited; starting another")
                }
                connected => return Ok(Connection { process, socket: connected? }),
            }
        }
        let spawned = self.spawn().await?;
        let process = spawned.process;
        *own = Some(spawned);
        Ok(Connection { process, socket: self.connect_to(process).await? })
    }

    pub async fn connect_to(&self, process: ShimProcess) -> io::Result<UnixStream> {
        let path = format!("{}-{}.sock", self.prefix(), format_name(process));
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match UnixStream::connect(&path).await {
                Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                    sleep(CONNECT_RETRY).await
                }
                connected => return connected,
            }
        }
    }

    /// Starts a shim. Its standard input is its lifeline, and its standard output is its listener.
    pub async fn spawn(&self) -> io::Result<Spawned> {
        let mut command = Command::new(&self.program);
        let prefix = self.prefix();
        command.arg0("sandkeeper").arg(self.stage).arg(&self.data_dir).env_clear();
        blocking(move || {
            let given = |name| Some((name, std::env::var_os(name)?));
            let (reader, lifeline) = io::pipe()?;
            // The socket exists before the shim does, so it gets its name only once the process id is known.
            let unnamed = format!("{prefix}.new");
            // If this fails for a file that exists, so does the next call.
            let _ = fs::remove_file(&unnamed);
            let listener = OwnedFd::from(UnixListener::bind(&unnamed)?);
            fs::set_permissions(&unnamed, fs::Permissions::from_mode(0o600))?;
            let errors = log::open(format!("{prefix}.err").as_ref())?;
            command
                .envs(INHERITED.into_iter().filter_map(given))
                .stdin(reader)
                .stdout(listener)
                .stderr(errors);
            // The runtime reaps a child that is dropped.
            let process = command
                .spawn()?
                .id()
                .and_then(|pid| ShimProcess::find(pid.cast_signed()))
                .ok_or(ErrorKind::BrokenPipe)?;
            fs::rename(unnamed, format!("{prefix}-{}.sock", format_name(process)))?;
            Ok(Spawned { process, lifeline })
        })
        .await
    }

    fn prefix(&self) -> String {
        format!("/proc/self/fd/{}/{}", self.dir.as_raw_fd(), self.stage)
    }
}
