//! Serves the agent on the runner's socket.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::guest;
use super::text::printable;
use super::wire::{Change, MAX_MESSAGE_BYTES, Request, Response, State};
use crate::channel::{MAX_CONNECTIONS, Session, TASK_LINGER, TCP_LINGER, Tunnel};
use crate::protocol;

/// The limit of the agent's connections. The guest's is lower, which leaves capacity for other requests.
const MAX_CLIENTS: usize = MAX_CONNECTIONS + 128;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A state change, and the channel for its result.
pub(super) struct ChangeRequest {
    pub(super) change: Change,
    pub(super) reply: oneshot::Sender<io::Result<()>>,
}

/// What the server shares with the VM's owner.
pub(super) struct Shared {
    pub(super) state: watch::Sender<State>,
    /// Set before the state leaves [`State::Starting`].
    pub(super) session: OnceLock<Session>,
    pub(super) changes: mpsc::Sender<ChangeRequest>,
}

pub(super) async fn serve(listener: UnixListener, shared: Arc<Shared>) {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = clients.join_next() => {}
            accepted = listener.accept(), if clients.len() < MAX_CLIENTS => match accepted {
                Ok((socket, _)) => _ = clients.spawn(serve_client(socket, Arc::clone(&shared))),
                Err(_) => sleep(ACCEPT_RETRY).await,
            },
        }
    }
}

async fn serve_client(mut socket: UnixStream, shared: Arc<Shared>) -> io::Result<()> {
    let request = timeout(REQUEST_TIMEOUT, protocol::read(&mut socket, MAX_MESSAGE_BYTES)).await??;
    let result = shared.handle(request).await;
    let response = match &result {
        Ok(_) => Response::Done(*shared.state.borrow()),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Response::Refused(printable(error)),
        Err(error) => Response::Failed(printable(error)),
    };
    protocol::write(&mut socket, &response).await?;
    if let Ok(Some(tunnel)) = result {
        let linger = if matches!(request, Request::Task) { TASK_LINGER } else { TCP_LINGER };
        let watched = UnixStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        tokio::select! {
            () = tunnel.relay(socket) => {}
            () = abandoned(&watched, linger) => {}
        }
    }
    Ok(())
}

/// Returns `linger` after the agent has closed its end. The relay does not notice that while the guest is not reading.
async fn abandoned(socket: &UnixStream, linger: Duration) {
    while socket.ready(Interest::WRITABLE).await.is_ok_and(|ready| !ready.is_write_closed()) {
        // This clears the readiness, so that the loop waits for the next event.
        let _ = socket.try_io(Interest::WRITABLE, || Err::<(), _>(ErrorKind::WouldBlock.into()));
    }
    sleep(linger).await;
}

impl Shared {
    async fn handle(&self, request: Request) -> io::Result<Option<Tunnel>> {
        if matches!(request, Request::Started | Request::Task | Request::Tcp(_) | Request::Sync) {
            // The start has a time limit.
            let _ = self.state.subscribe().wait_for(|state| *state != State::Starting).await;
        }
        let state = *self.state.borrow();
        match request {
            Request::Task => return guest::bounded(self.running()?.task()).await.map(Some),
            Request::Tcp(port) => return guest::bounded(self.running()?.tcp(port)).await.map(Some),
            Request::State | Request::Started => {}
            // The guest cannot write while it is paused, and has synced before if it has volumes.
            Request::Sync if matches!(state, State::Paused | State::Saving) => {}
            Request::Sync => guest::request(self.running()?, protocol::Request::Sync).await?,
            Request::Change(Change::Pause) if state == State::Saving => {}
            Request::Change(change) => {
                let (sender, result) = oneshot::channel();
                let _ = self.changes.send(ChangeRequest { change, reply: sender }).await;
                // The VM has ended. The connection stays open until the runner has recorded that and exits.
                let Ok(result) = result.await else { return std::future::pending().await };
                result?;
            }
        }
        Ok(None)
    }

    fn running(&self) -> io::Result<&Session> {
        let session = self.session.get().filter(|_| *self.state.borrow() == State::Running);
        session.ok_or_else(|| io::Error::other("the virtual machine is suspended"))
    }
}
