//! Gathers facts within a timeout, because a broken machine may have a hung disk or program.

use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_async::blocking;
use sandkeeper_cli_base::human;
use tokio::net::TcpStream;
use tokio::process::Command;

/// A probe may start its next program when one is killed, so [`kill_hung_programs`] checks again.
const KILL_ROUNDS: usize = 10;
const KILL_INTERVAL: Duration = Duration::from_millis(50);

/// A fact, or why it is not known.
pub type Probed<T> = Result<T, ProbeError>;

/// Why a probe has failed or timed out.
#[derive(Debug, PartialEq, Eq)]
pub struct ProbeError(String);

impl ProbeError {
    pub fn new(why: impl fmt::Display) -> Self {
        Self(why.to_string())
    }
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for ProbeError {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

/// Runs each probe with this timeout.
#[derive(Clone, Copy)]
pub struct Prober(pub Duration);

impl Prober {
    async fn wait<T>(self, work: impl Future<Output = Probed<T>>) -> Probed<T> {
        tokio::time::timeout(self.0, work)
            .await
            .map_err(|_| ProbeError(format!("timed out after {}", human::duration(self.0))))?
    }

    /// Runs blocking work. After the timeout, its thread ends with the process.
    pub async fn run<T: Send + 'static, E: fmt::Display + 'static>(
        self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Probed<T> {
        self.wait(blocking(move || work().map_err(ProbeError::new))).await
    }

    /// Like [`Self::run`], for work that can only time out.
    pub async fn run_infallible<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Probed<T> {
        self.run(move || Ok::<_, !>(work())).await
    }

    pub async fn connect(self, address: &str) -> Probed<()> {
        self.wait(async { TcpStream::connect(address).await.map(drop).map_err(ProbeError::new) }).await
    }

    /// The output of one of systemd's programs. `None`: this machine does not run systemd.
    pub async fn systemd(self, program: &str, args: &[&str]) -> Option<Probed<String>> {
        if !Path::new("/run/systemd/system").exists() {
            return None;
        }
        let run = async {
            let output =
                Command::new(program).args(args).stdin(Stdio::null()).kill_on_drop(true).output().await;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
            match output {
                Ok(output) if output.status.success() => Ok(text(&output.stdout)),
                Ok(output) => Err(ProbeError(text(&output.stderr))),
                Err(error) => Err(ProbeError::new(error)),
            }
        };
        Some(self.wait(run).await.map_err(|error| ProbeError(format!("{program}: {error}"))))
    }
}

/// Kills the programs that blocking probes still wait for, with their descendants. Blocks.
pub fn kill_hung_programs() {
    for _ in 0..KILL_ROUNDS {
        let mut hung = children(Pid::this());
        if hung.is_empty() {
            return;
        }
        while let Some(pid) = hung.pop() {
            hung.extend(children(pid));
            _ = kill(pid, Signal::SIGKILL);
        }
        thread::sleep(KILL_INTERVAL);
    }
}

/// Omits the children of our main thread. It runs no blocking probe, but inherits those of a shell, as in `> >(tee log)`.
fn children(parent: Pid) -> Vec<Pid> {
    let main_thread = Pid::this().to_string();
    let mut found = Vec::new();
    for task in fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten() {
        if task.file_name() != main_thread.as_str() {
            let list = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            found.extend(list.split_whitespace().flat_map(str::parse::<i32>).map(Pid::from_raw));
        }
    }
    found
}
