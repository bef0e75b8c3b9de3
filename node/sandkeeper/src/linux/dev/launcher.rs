//! Starts, watches and stops child processes of this binary.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::program::Program;

/// How long a child has to exit after SIGTERM before it is killed. A control node takes up to 10 s.
const STOP_DEADLINE: Duration = Duration::from_secs(15);
/// How much of a log is shown when its process has died.
const LAST_LINES: usize = 15;

/// A child that has exited.
#[derive(Debug)]
pub struct Exit {
    /// Its name.
    pub name: String,
    /// Its former process id.
    pub pid: Option<Pid>,
    status: io::Result<ExitStatus>,
    was_expected: bool,
}

impl Exit {
    /// The exit status as text.
    pub fn status_text(&self) -> String {
        self.status.as_ref().map_or_else(ToString::to_string, ToString::to_string)
    }
}

/// A running child.
#[derive(Debug)]
struct Running {
    pid: Pid,
    /// Whether its exit is expected.
    is_stopping: bool,
}

/// The child processes. Dropping the launcher kills those that still run.
#[derive(Debug)]
pub struct Launcher {
    program: PathBuf,
    logs: PathBuf,
    running: BTreeMap<String, Running>,
    exits: JoinSet<(String, io::Result<ExitStatus>)>,
}

impl Launcher {
    /// Creates a launcher whose children log to this directory.
    pub fn new(logs: PathBuf) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("cannot find the path of this executable")?;
        Ok(Self { program, logs, running: BTreeMap::new(), exits: JoinSet::new() })
    }

    /// Starts a child, and returns its process id.
    pub fn start(&mut self, program: &Program) -> anyhow::Result<Pid> {
        let path = self.log(&program.name);
        let log = File::options().create(true).append(true).mode(0o600).open(&path);
        let log = log.with_context(|| format!("cannot write the log {}", path.display()))?;
        let mut command = Command::new(&self.program);
        program.configure(&mut command)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // Use a separate process group, so that Ctrl-C reaches only this process, which stops the children in order.
        command.process_group(0).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("cannot start {}", program.name))?;
        let pid = child.id().context("the child process has no PID")?;
        let pid = Pid::from_raw(i32::try_from(pid).context("the child's PID is out of range")?);
        self.running.insert(program.name.clone(), Running { pid, is_stopping: false });
        let name = program.name.clone();
        self.exits.spawn(async move { (name, child.wait().await) });
        Ok(pid)
    }

    /// The process id of a running child.
    pub fn pid(&self, name: &str) -> Option<Pid> {
        self.running.get(name).map(|running| running.pid)
    }

    /// Kills a child with SIGKILL, and returns when it is gone.
    pub async fn kill(&mut self, name: &str) {
        self.signal(name, Signal::SIGKILL);
        self.until_gone(&[name.to_owned()]).await;
    }

    /// Kills all children with SIGKILL, and returns when they are gone.
    pub async fn kill_all(&mut self) {
        for name in self.running.keys().cloned().collect::<Vec<_>>() {
            self.kill(&name).await;
        }
    }

    /// Stops the children whose name `is_selected` accepts, with SIGTERM and then SIGKILL.
    pub async fn stop(&mut self, is_selected: impl Fn(&str) -> bool) {
        let names: Vec<_> = self.running.keys().filter(|name| is_selected(name)).cloned().collect();
        for name in &names {
            self.signal(name, Signal::SIGTERM);
        }
        if timeout(STOP_DEADLINE, self.until_gone(&names)).await.is_err() {
            for name in &names {
                self.signal(name, Signal::SIGKILL);
            }
            self.until_gone(&names).await;
        }
    }

    /// Waits until a child exits unexpectedly.
    pub async fn unexpected_exit(&mut self) -> Exit {
        loop {
            match self.next_exit().await {
                Some(exit) if !exit.was_expected => return exit,
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }

    /// The last lines of a child's log.
    pub fn last_lines(&self, name: &str) -> String {
        let text = fs::read(self.log(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
    }

    /// The path of a child's log.
    pub fn log(&self, name: &str) -> PathBuf {
        Path::new(&self.logs).join(format!("{name}.log"))
    }

    fn signal(&mut self, name: &str, signal: Signal) {
        let Some(running) = self.running.get_mut(name) else { return };
        running.is_stopping = true;
        match kill(running.pid, signal) {
            // The child has exited but has not been reaped yet.
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => tracing::warn!(name, %error, "cannot signal a child process"),
        }
    }

    async fn until_gone(&mut self, names: &[String]) {
        while names.iter().any(|name| self.running.contains_key(name)) {
            if self.next_exit().await.is_none() {
                return;
            }
        }
    }

    /// Waits for the next child to exit. Returns `None` if there are no children. Cancel safe.
    async fn next_exit(&mut self) -> Option<Exit> {
        let joined = self.exits.join_next().await?;
        let (name, status) = joined.expect("the wait task never panics and is never aborted");
        let running = self.running.remove(&name);
        let pid = running.as_ref().map(|running| running.pid);
        Some(Exit { name, pid, status, was_expected: running.is_none_or(|running| running.is_stopping) })
    }
}
