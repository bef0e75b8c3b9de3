//! A client of QMP, QEMU's control protocol.
//!
//! It passes descriptors, and bounds what it reads, because a guest may have taken over its QEMU.

use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

const MAX_LINE_BYTES: u64 = 64 * 1024;
/// `stop` flushes the disks, which may take a while.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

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
        qmp.execute("qmp_capabilities").await?;
        Ok(qmp)
    }

    /// Stops the virtual CPUs, and completes and flushes all disk I/O.
    pub(crate) async fn stop(&mut self) -> io::Result<()> {
        self.execute("stop").await.map(drop)
    }

    pub(crate) async fn resume(&mut self) -> io::Result<()> {
        self.execute("cont").await.map(drop)
    }

    /// Waits until the incoming migration stream is loaded. QEMU exits if it cannot load it.
    pub(crate) async fn loaded(&mut self) -> io::Result<()> {
        while self.execute("query-status").await?["status"] == "inmigrate" {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts to write the state of a stopped VM to `stream`.
    pub(crate) async fn migrate(&mut self, stream: OwnedFd) -> io::Result<()> {
        // QEMU refuses to migrate twice unless the VM has run in between.
        if self.execute("query-status").await?["status"] == "postmigrate" {
            self.resume().await?;
            self.stop().await?;
        }
        self.execute_with("migrate-set-parameters", json!({"max-bandwidth": 1_u64 << 40}), &[]).await?;
        self.execute_with("getfd", json!({"fdname": "memory"}), &[stream.as_fd()]).await?;
        self.execute_with("migrate", json!({"uri": "fd:memory"}), &[]).await.map(drop)
    }

    /// Waits for the end of the outgoing migration.
    pub(crate) async fn migrated(&mut self) -> io::Result<()> {
        loop {
            let migration = self.execute("query-migrate").await?;
            match migration["status"].as_str() {
                Some("completed") => return Ok(()),
                None | Some("failed" | "cancelled") => {
                    return Err(io::Error::other(
                        migration["error-desc"].as_str().unwrap_or("the migration failed"),
                    ));
                }
                Some(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(crate) async fn cancel_migration(&mut self) -> io::Result<()> {
        self.execute("migrate_cancel").await.map(drop)
    }

    async fn execute(&mut self, command: &str) -> io::Result<Value> {
        self.execute_with(command, json!({}), &[]).await
    }

    async fn execute_with(
        &mut self,
        command: &str,
        arguments: Value,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<Value> {
        self.last_id += 1;
        let id = self.last_id;
        let request = serde_json::to_vec(&json!({"execute": command, "arguments": arguments, "id": id}))?;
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
        let failed = |reason: &str| io::Error::other(format!("QEMU's command {command} failed: {reason}"));
        let response = timeout(COMMAND_TIMEOUT, exchange).await.map_err(|_| failed("timed out"))??;
        match response["error"]["desc"].as_str() {
            Some(reason) => Err(failed(reason)),
            None => Ok(response["return"].clone()),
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
