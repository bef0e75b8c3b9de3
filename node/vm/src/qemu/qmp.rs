//! A client of QMP, QEMU's control protocol.
//!
//! The commands come from `qapi`. Its transport is not used: it cannot pass descriptors, and it buffers without a bound,
//! whereas a guest may have taken over its QEMU.

use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use qapi::qmp::{self, MigrateSetParameters, MigrationStatus, RunState};
use qapi::{Command, Execute};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

const MAX_LINE_BYTES: u64 = 64 * 1024;
/// `stop` flushes the disks, which may take a while.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// `query-migrate` without the statistics, whose fields differ between QEMU's versions.
#[derive(Serialize)]
struct QueryMigration {}

#[derive(Deserialize)]
struct Migration {
    status: Option<MigrationStatus>,
    #[serde(rename = "error-desc")]
    error: Option<String>,
}

impl Command for QueryMigration {
    type Ok = Migration;
    const NAME: &'static str = qmp::query_migrate::NAME;
    const ALLOW_OOB: bool = false;
}

/// A connection to QEMU. The response to a cancelled call is skipped by the next one.
pub(crate) struct Qmp {
    socket: BufReader<UnixStream>,
    line: Vec<u8>,
    last_id: u64,
}

impl Qmp {
    /// Waits until QEMU accepts commands.
    pub(crate) async fn connect(socket: UnixStream) -> io::Result<Self> {
        let mut qmp = Self { socket: BufReader::new(socket), line: Vec::new(), last_id: 0 };
        qmp.receive().await?;
        qmp.execute(qmp::qmp_capabilities { enable: None }).await?;
        Ok(qmp)
    }

    /// Stops the virtual CPUs, and completes and flushes all disk I/O.
    pub(crate) async fn stop(&mut self) -> io::Result<()> {
        self.execute(qmp::stop {}).await.map(drop)
    }

    pub(crate) async fn resume(&mut self) -> io::Result<()> {
        self.execute(qmp::cont {}).await.map(drop)
    }

    /// Waits until the incoming migration stream is loaded. QEMU exits if it cannot load it.
    pub(crate) async fn loaded(&mut self) -> io::Result<()> {
        while self.execute(qmp::query_status {}).await?.status == RunState::inmigrate {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts to write the state of a stopped VM to `stream`.
    pub(crate) async fn migrate(&mut self, stream: OwnedFd) -> io::Result<()> {
        // QEMU refuses to migrate twice unless the VM has run in between.
        if self.execute(qmp::query_status {}).await?.status == RunState::postmigrate {
            self.resume().await?;
            self.stop().await?;
        }
        let unlimited = MigrateSetParameters { max_bandwidth: Some(1 << 40), ..Default::default() };
        self.execute(qmp::migrate_set_parameters(unlimited)).await?;
        self.execute_with(qmp::getfd { fdname: "memory".to_owned() }, &[stream.as_fd()]).await?;
        let uri = Some("fd:memory".to_owned());
        self.execute(qmp::migrate { uri, channels: None, detach: None, resume: None }).await.map(drop)
    }

    /// Waits for the end of the outgoing migration.
    pub(crate) async fn migrated(&mut self) -> io::Result<()> {
        loop {
            let Migration { status, error } = self.execute(QueryMigration {}).await?;
            match status {
                Some(MigrationStatus::completed) => return Ok(()),
                None | Some(MigrationStatus::failed | MigrationStatus::cancelled) => {
                    return Err(io::Error::other(error.unwrap_or_else(|| "the migration failed".to_owned())));
                }
                Some(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(crate) async fn cancel_migration(&mut self) -> io::Result<()> {
        self.execute(qmp::migrate_cancel {}).await.map(drop)
    }

    async fn execute<C: Command>(&mut self, command: C) -> io::Result<C::Ok> {
        self.execute_with(command, &[]).await
    }

    async fn execute_with<C: Command>(&mut self, command: C, files: &[BorrowedFd<'_>]) -> io::Result<C::Ok> {
        self.last_id += 1;
        let id = self.last_id;
        let request = serde_json::to_vec(&Execute::with_id(command, id))?;
        let exchange = async {
            self.send(&request, files).await?;
            loop {
                let message = self.receive().await?;
                // Events have no id.
                if message["id"] == id {
                    return io::Result::Ok(message);
                }
            }
        };
        let failed = |reason: &str| io::Error::other(format!("QEMU's command {} failed: {reason}", C::NAME));
        let response = timeout(COMMAND_TIMEOUT, exchange).await.map_err(|_| failed("timed out"))??;
        match response["error"]["desc"].as_str() {
            Some(reason) => Err(failed(reason)),
            None => Ok(C::Ok::deserialize(&response["return"])?),
        }
    }

    async fn send(&mut self, request: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let socket = self.socket.get_ref();
        let send = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut attached = SendAncillaryBuffer::new(&mut space);
            if !files.is_empty() && !attached.push(SendAncillaryMessage::ScmRights(files)) {
                return Err(io::Error::from(ErrorKind::InvalidInput));
            }
            Ok(sendmsg(socket, &[IoSlice::new(request)], &mut attached, SendFlags::NOSIGNAL)?)
        };
        let sent = socket.async_io(Interest::WRITABLE, send).await?;
        self.socket.write_all(&request[sent..]).await
    }

    async fn receive(&mut self) -> io::Result<Value> {
        let limit = MAX_LINE_BYTES - self.line.len() as u64;
        (&mut self.socket).take(limit).read_until(b'\n', &mut self.line).await?;
        let line = std::mem::take(&mut self.line);
        if !line.ends_with(b"\n") {
            let reason = "QEMU closed its control connection or sent an oversized message";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, reason));
        }
        Ok(serde_json::from_slice(&line)?)
    }
}
