//! The agent's client of a [`runner`](crate::runner). Each call has a connection of its own, so a restarted agent needs
//! only the VM's directory. The runner bounds the time of every call.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::memory::Key;
use crate::protocol;
pub use crate::runner::wire::State;
use crate::runner::wire::{Change, MAX_MESSAGE_BYTES, Request, Response, socket_path};
use crate::runner::{End, Record, StartError};

/// How long a new runner may take to listen, and a busy one to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_RETRY: Duration = Duration::from_millis(2);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no runner, or it exited during the call. Its [`Record`] says why.
    #[error("the virtual machine is not running")]
    Gone,
    /// The guest refused the connection.
    #[error("{0}")]
    Refused(String),
    /// The runner could not carry out the request.
    #[error("{0}")]
    Failed(String),
    /// The agent could not reach the runner.
    #[error("cannot reach the virtual machine's runner: {0}")]
    Io(io::Error),
}

impl Error {
    /// Whether the VM has reached its limit of tasks and connections. Runners report that only as text.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Failed(reason) if reason.contains(crate::channel::FULL))
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::UnexpectedEof => Self::Gone,
            _ => Self::Io(error),
        }
    }
}

/// A call that has succeeded.
struct Completed {
    /// After a request for a task or a TCP connection, it leads into the guest.
    socket: UnixStream,
    state: State,
}

/// A client of the runner in one directory.
#[derive(Clone, Debug)]
pub struct Client {
    directory: PathBuf,
}

impl Client {
    /// The runner need not exist yet.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Waits until the workload has started or the restored guest continues, even if it has ended since. It takes up to
    /// 30 seconds to give up on a runner that was killed.
    pub async fn started(&self) -> Result<(), StartError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            let Err(error) = self.call(Request::Started).await else { return Ok(()) };
            match self.record().await {
                Ok(Record { started: true, .. }) => return Ok(()),
                Ok(Record { end: Some(End::NotStarted(error)), .. }) => return Err(error),
                _ if Instant::now() >= deadline => return Err(StartError::Host(error.to_string())),
                _ => sleep(CONNECT_RETRY).await,
            }
        }
    }

    /// The VM's current state.
    pub async fn state(&self) -> Result<State, Error> {
        Ok(self.call(Request::State).await?.state)
    }

    /// Connects to the guest's supervisor, for one task.
    pub async fn task(&self) -> Result<UnixStream, Error> {
        Ok(self.call(Request::Task).await?.socket)
    }

    /// Connects to a TCP port of the guest's loopback interface.
    pub async fn tcp(&self, port: u16) -> Result<UnixStream, Error> {
        Ok(self.call(Request::Tcp(port)).await?.socket)
    }

    /// Makes the guest write its changed files to its disks.
    pub async fn sync(&self) -> Result<(), Error> {
        self.call(Request::Sync).await.map(drop)
    }

    /// Stops the VM's CPUs. May be repeated.
    pub async fn pause(&self) -> Result<(), Error> {
        self.call(Request::Change(Change::Pause)).await.map(drop)
    }

    /// Continues a paused VM and sets its clock. May be repeated.
    pub async fn resume(&self) -> Result<(), Error> {
        self.call(Request::Change(Change::Resume)).await.map(drop)
    }

    /// Saves the VM's memory, ends the VM, and returns the image's key. May be repeated, and completes even if the caller
    /// dies. After [`Error::Failed`] the VM is paused.
    pub async fn save(&self) -> Result<Key, Error> {
        match self.call(Request::Change(Change::Save)).await {
            Ok(_) | Err(Error::Gone) => match self.record().await.map_err(Error::Io)?.end {
                Some(End::Saved(key)) => Ok(key),
                _ => Err(Error::Gone),
            },
            Err(error) => Err(error),
        }
    }

    async fn record(&self) -> io::Result<Record> {
        let directory = self.directory.clone();
        spawn_blocking(move || Record::read(&directory)).await?
    }

    async fn call(&self, request: Request) -> Result<Completed, Error> {
        let mut socket = self.connect().await?;
        protocol::write(&mut socket, &request).await?;
        match protocol::read(&mut socket, MAX_MESSAGE_BYTES).await? {
            Response::Done(state) => Ok(Completed { socket, state }),
            Response::Refused(reason) => Err(Error::Refused(reason)),
            Response::Failed(reason) => Err(Error::Failed(reason)),
        }
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        let directory = tokio::fs::File::open(&self.directory).await?.into_std().await;
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match UnixStream::connect(socket_path(&directory)).await {
                // The runner's queue is full.
                Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                    sleep(CONNECT_RETRY).await;
                }
                connected => return connected,
            }
        }
    }
}
