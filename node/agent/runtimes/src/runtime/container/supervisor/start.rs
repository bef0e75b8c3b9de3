//! Learns whether the supervisor has started a container's workload.
//!
//! The container's standard error is a FIFO of its own. The supervisor writes one line to it, and then uses standard
//! output for both streams. This works with every runtime class, and also carries errors of the dynamic loader.

use std::path::PathBuf;
use std::time::Duration;

use sandkeeper_agent_shim::SandboxDir;
use sandkeeper_agent_shim::supervisor::{FAILED, NOT_FOUND, STARTED};
use sandkeeper_async::blocking;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::time::timeout;

use crate::runtime::images::StartError;
use crate::runtime::shim_client::make_fifo;
use crate::runtime::supervisor::printable;

/// How long the supervisor may take, also under a small CPU limit.
const DEADLINE: Duration = Duration::from_secs(30);
const MAX_LINE_BYTES: u64 = 4096;

/// The read end of the FIFO.
#[derive(Debug)]
pub(in crate::runtime) struct StartReport {
    pub(in crate::runtime) path: PathBuf,
    fifo: pipe::Receiver,
}

impl StartReport {
    /// Creates the FIFO in a container's directory. The runtime needs a reader before it starts.
    pub(in crate::runtime) async fn open(dir: SandboxDir) -> Result<Self, StartError> {
        let path = dir.start_report();
        blocking(move || {
            make_fifo(&path)?;
            match pipe::OpenOptions::new().open_receiver(&path) {
                Ok(fifo) => Ok(Self { path, fifo }),
                Err(error) => Err(StartError::Here(format!("cannot open {}: {error}", path.display()))),
            }
        })
        .await
    }

    /// Waits until the workload of a container of `image` runs, and its supervisor listens.
    pub(in crate::runtime) async fn wait(self, image: &str) -> Result<(), StartError> {
        let mut reader = BufReader::new(self.fifo.take(MAX_LINE_BYTES));
        let mut line = Vec::new();
        let failed =
            |reason: &str| StartError::Here(format!("cannot start the container's supervisor: {reason}"));
        let read = timeout(DEADLINE, reader.read_until(b'\n', &mut line)).await;
        read.map_err(|_| failed(&format!("timed out after {DEADLINE:?}")))?
            .map_err(|error| failed(&error.to_string()))?;
        let line = printable(String::from_utf8_lossy(&line).trim_end());
        match line.split_once(' ').unwrap_or((&line, "")) {
            // Without a line, the supervisor was killed, for example by a tiny memory limit. The guard reports that exit.
            (STARTED | "", "") => Ok(()),
            (NOT_FOUND, reason) => Err(format!("program not found in image {image}: {reason}").into()),
            (FAILED, reason) => Err(format!("cannot start the container: {reason}").into()),
            _ => Err(failed(&line)),
        }
    }
}
