//! Gathers facts within a timeout, because a broken machine may have a hung disk or program.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use sandkeeper_async::blocking;
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::human;

/// A fact, or why it is not known.
pub type Probed<T> = Result<T, String>;

/// Runs each probe with this timeout.
#[derive(Clone, Copy)]
pub struct Prober(pub Duration);

impl Prober {
    async fn wait<T>(self, work: impl Future<Output = Probed<T>>) -> Probed<T> {
        tokio::time::timeout(self.0, work)
            .await
            .map_err(|_| format!("timed out after {}", human::duration(self.0)))?
    }

    /// Runs blocking work. After the timeout, its thread ends with the process.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> Probed<T> + Send + 'static,
    ) -> Probed<T> {
        self.wait(blocking(work)).await
    }

    pub async fn connect(self, address: &str) -> Probed<()> {
        self.wait(async { TcpStream::connect(address).await.map(drop).map_err(|error| error.to_string()) })
            .await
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
                Ok(output) => Err(text(&output.stderr)),
                Err(error) => Err(error.to_string()),
            }
        };
        Some(self.wait(run).await.map_err(|error| format!("{program}: {error}")))
    }
}
