//! The agent's client of the shim server, which forks guards and exec helpers.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::server::{BEGUN, ForkResponse};
use crate::ShimProcess;

/// A response normally takes less than a millisecond.
const TIMEOUT: Duration = Duration::from_secs(10);

/// See [`ForkClient::outside`].
static OUTSIDE: OnceLock<ForkClient> = OnceLock::new();

/// Starts copies of this program without loading it each time.
#[derive(Debug)]
pub struct ForkClient {
    pub program: PathBuf,
    /// Passed on the server's command line, so that `ps` shows which agent it belongs to.
    data_dir: PathBuf,
    server: Mutex<Option<Server>>,
}

/// The running shim server.
#[derive(Debug)]
struct Server {
    process: Child,
    socket: UnixStream,
}

impl ForkClient {
    /// `program` is started as the server on first use.
    pub fn new(program: PathBuf, data_dir: PathBuf) -> Self {
        Self { program, data_dir, server: Mutex::default() }
    }

    /// Starts a server that stays in the current namespaces when this process leaves them.
    pub(crate) fn keep_outside(data_dir: PathBuf) -> io::Result<()> {
        let client = OUTSIDE.get_or_init(|| Self::new("/proc/self/exe".into(), data_dir));
        *client.server() = Some(Server::start(&client.program, &client.data_dir)?);
        Ok(())
    }

    /// The client of that server, if there is one.
    pub fn outside() -> Option<&'static Self> {
        OUTSIDE.get()
    }

    /// Forks a process with these arguments, and with `files` as its standard input, output and error. Blocks briefly.
    /// If the response is lost, the process may be running despite the error.
    pub fn start(&self, arguments: &[&OsStr], files: [BorrowedFd<'_>; 3]) -> io::Result<ShimProcess> {
        let mut slot = self.server();
        // The server may have been killed since the last request.
        if let Some(server) = slot.take()
            && let Some(response) = server.request(&mut slot, arguments, files)?
        {
            return response.map_err(io::Error::other);
        }
        if Self::outside().is_some_and(|outside| std::ptr::eq(self, outside)) {
            return Err(io::Error::other("the shim server for host programs was killed; restart the agent"));
        }
        let server = Server::start(&self.program, &self.data_dir)?;
        let response = server.request(&mut slot, arguments, files)?;
        let killed = || io::Error::new(io::ErrorKind::BrokenPipe, "the shim server was killed");
        response.ok_or_else(killed)?.map_err(io::Error::other)
    }

    /// Stops the server. The processes that it forked keep running. Blocks briefly.
    pub fn end(&self) {
        if let Some(Server { mut process, socket }) = self.server().take() {
            drop(socket);
            // Waiting cannot fail for a child that has not been reaped.
            let _ = process.wait();
        }
    }

    fn server(&self) -> MutexGuard<'_, Option<Server>> {
        self.server.lock()
    }
}

impl Server {
    fn start(program: &PathBuf, data_dir: &PathBuf) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let mut command = Command::new(program);
        command.arg0("sandkeeper").arg(crate::SERVER).arg(data_dir).env_clear().current_dir("/");
        let process = command.stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::null()).spawn()?;
        Ok(Self { process, socket })
    }

    /// Sends one request. `None`: the server exited before it acted. A server that is still usable is put back in
    /// `slot`.
    fn request(
        mut self,
        slot: &mut Option<Self>,
        arguments: &[&OsStr],
        files: [BorrowedFd<'_>; 3],
    ) -> io::Result<Option<ForkResponse>> {
        let mut line = String::new();
        // Requests are sequential, so nothing follows the line.
        let sent = crate::send(&self.socket, &arguments, &files)
            .and_then(|()| BufReader::new(&self.socket).read_line(&mut line));
        if let Some(response) = line.strip_prefix(BEGUN).filter(|response| response.ends_with('\n')) {
            *slot = Some(self);
            return Ok(Some(serde_json::from_str(response)?));
        }
        // Killing the server discards any unread request.
        self.process.kill()?;
        self.process.wait()?;
        if line.is_empty() {
            return Ok(None);
        }
        sent?;
        Err(io::Error::new(io::ErrorKind::BrokenPipe, "the shim server was killed while starting a process"))
    }
}

/// Opens `/dev/null`, for unused standard streams.
pub fn nothing() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/null")
}
