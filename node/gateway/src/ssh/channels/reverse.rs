//! Remote and agent forwards (`ssh -R` and `-A`): listeners in a box, whose connections become channels to the client.
//!
//! A client that has gone silent, such as a laptop that sleeps, gives up the addresses that it has named. Its next login can
//! therefore use them, whichever gateway it reaches. If the client responds again, it gets back those that are still free.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;
use russh::server::{Handle, Msg};
use russh::{Channel, ChannelId};
use sandkeeper_async::Backoff;
use sandkeeper_client::{Client, ClientError, Code, Incoming, ListenAddress, Listener, Reason};
use sandkeeper_transport::shares::{Full, Permit};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Target;
use super::forward::forward;
use crate::gateway::Gateway;
use crate::ssh::keepalive::{Presence, follow_presence};
use crate::ssh::messages::describe;
use crate::ssh::socket::SocketState;

/// The most listeners of a connection.
const MAX_LISTENERS: usize = 64;
/// The most channels that they have open. Further connections wait in the box.
pub(in crate::ssh) const MAX_REVERSE_CHANNELS: usize = 256;
/// How long the box may take to confirm that a listener is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a listener that has ended with its box is opened again. It doubles after each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(16);

/// A listener, as its client names it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(in crate::ssh) enum Forward {
    /// The address only identifies it. As with sshd, it listens on the loopback interface.
    Port {
        address: String,
        port: u16,
    },
    Path(String),
    /// The agent's socket in the box with this id.
    Agent(String),
}

/// Counts a listener or a channel towards the gateway's limit.
type Admit = Box<dyn Fn() -> Result<Permit, Full> + Send + Sync>;

/// Why a listener is not opened. The text is for the user.
#[derive(Debug, thiserror::Error)]
pub(in crate::ssh) enum ListenRefusal {
    #[error(
        "the connection has reached its limit of {MAX_LISTENERS} remote forwards; cancel some, or open another connection"
    )]
    TooManyListeners,
    #[error(transparent)]
    Full(#[from] Full),
    /// With the cluster's error, as [`describe`] words it.
    #[error("{0}")]
    Cluster(String),
}

/// The listeners of one connection, and their channels.
pub(in crate::ssh) struct Reverse {
    gateway: Gateway,
    connection: Handle,
    socket: SocketState,
    presence: watch::Sender<Presence>,
    /// The probes for `presence` start with the first remote forward.
    probes: Once,
    /// Cancelled when the connection has closed.
    closed: CancellationToken,
    admit: Admit,
    listeners: Mutex<HashMap<Forward, OpenListener>>,
    wants_agent: AtomicBool,
    /// Held while a session looks for the agent's socket, so that a box gets only one.
    agent_lock: tokio::sync::Mutex<()>,
    slots: Arc<Semaphore>,
    /// Each token is cancelled when the client closes its channel.
    channels: Mutex<HashMap<ChannelId, CancellationToken>>,
}

struct OpenListener {
    path: String,
    stop: CancellationToken,
    ended: CancellationToken,
}

impl Forward {
    pub(in crate::ssh) fn address(&self) -> ListenAddress {
        match self {
            Self::Port { port, .. } => ListenAddress::Port(*port),
            Self::Path(path) => ListenAddress::Path(path.clone()),
            Self::Agent(_) => ListenAddress::Temporary,
        }
    }

    /// Whether the client has named the address, so that its next login will ask for the same one.
    fn names_address(&self) -> bool {
        !matches!(self, Self::Port { port: 0, .. } | Self::Agent(_))
    }
}

impl Reverse {
    pub(in crate::ssh) fn new(
        gateway: Gateway,
        connection: Handle,
        socket: SocketState,
        closed: CancellationToken,
        admit: Admit,
    ) -> Arc<Self> {
        Arc::new(Self {
            gateway,
            connection,
            socket,
            presence: watch::Sender::new(Presence::Present),
            probes: Once::new(),
            closed,
            admit,
            listeners: Mutex::default(),
            wants_agent: AtomicBool::new(false),
            agent_lock: tokio::sync::Mutex::default(),
            slots: Arc::new(Semaphore::new(MAX_REVERSE_CHANNELS)),
            channels: Mutex::default(),
        })
    }

    /// Counts a new listener, or names the limit that is reached.
    pub(in crate::ssh) fn admit_listener(&self) -> Result<Permit, ListenRefusal> {
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, listener| !listener.ended.is_cancelled());
        if listeners.len() >= MAX_LISTENERS {
            return Err(ListenRefusal::TooManyListeners);
        }
        Ok((self.admit)()?)
    }

    /// Serves a listener until it is cancelled, or the connection closes.
    pub(in crate::ssh) fn add(
        self: &Arc<Self>,
        mut forward: Forward,
        target: Target,
        listener: Listener,
        permit: Permit,
    ) {
        let is_named = forward.names_address();
        if let Forward::Port { port, .. } = &mut forward {
            *port = listener.port();
        }
        let stop = self.closed.child_token();
        let ended = CancellationToken::new();
        let open =
            OpenListener { path: listener.path().to_owned(), stop: stop.clone(), ended: ended.clone() };
        if let Some(replaced) = self.listeners.lock().insert(forward.clone(), open) {
            replaced.stop.cancel();
        }
        if is_named {
            self.probes.call_once(|| self.start_probes());
        }
        let reverse = Arc::clone(self);
        self.spawn(async move {
            let _ended = ended.drop_guard();
            let _permit = permit;
            Box::pin(reverse.serve(&forward, &target, listener, is_named, &stop)).await;
        });
    }

    fn start_probes(self: &Arc<Self>) {
        let reverse = Arc::clone(self);
        self.spawn(async move {
            tokio::select! {
                // russh logs an error if a probe is polled after its connection has closed.
                biased;
                () = reverse.closed.cancelled() => {}
                never = follow_presence(&reverse.connection, &reverse.socket, &reverse.presence) => match never {},
            }
        });
    }

    async fn until_client_is(&self, wanted: Presence) {
        // The sender is in `self`, so the wait cannot fail.
        let _ = self.presence.subscribe().wait_for(|presence| *presence == wanted).await;
    }

    /// Closes a listener, and leaves its channels open. Returns false if the connection has no such listener.
    pub(in crate::ssh) async fn cancel(&self, forward: &Forward) -> bool {
        let Some(listener) = self.listeners.lock().remove(forward) else { return false };
        listener.stop.cancel();
        listener.ended.cancelled().await;
        true
    }

    /// As with sshd, this applies to all later sessions of the connection. ssh2 asks only once.
    pub(in crate::ssh) fn request_agent(&self) {
        self.wants_agent.store(true, Ordering::Relaxed);
    }

    /// The path of the agent's socket in a box, if the client has asked for one.
    pub(super) async fn agent_socket(
        self: &Arc<Self>,
        target: &Target,
    ) -> Result<Option<String>, ListenRefusal> {
        if !self.wants_agent.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let _guard = self.agent_lock.lock().await;
        let forward = Forward::Agent(target.sandbox.sandbox_id.clone());
        if let Some(open) = self.listeners.lock().get(&forward).filter(|open| !open.ended.is_cancelled()) {
            return Ok(Some(open.path.clone()));
        }
        let permit = self.admit_listener()?;
        let listener =
            listen(target, &forward).await.map_err(|error| ListenRefusal::Cluster(describe(&error)))?;
        let path = listener.path().to_owned();
        self.add(forward, target.clone(), listener, permit);
        Ok(Some(path))
    }

    pub(in crate::ssh) fn open_channels(&self) -> usize {
        MAX_REVERSE_CHANNELS - self.slots.available_permits()
    }

    /// Reports that the client has closed a channel, which may be of another kind.
    pub(in crate::ssh) fn close_channel(&self, id: ChannelId) {
        if let Some(closed) = self.channels.lock().get(&id) {
            closed.cancel();
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.gateway.tasks().spawn(self.gateway.stopping().clone().run_until_cancelled_owned(task));
    }

    /// Returns when the listener is stopped, or has ended for good. SSH cannot tell a client that, so one that has ended with
    /// its box is opened again. The agent's socket is left to the next session. `is_named`: see
    /// [`Forward::names_address`].
    async fn serve(
        self: &Arc<Self>,
        forward: &Forward,
        target: &Target,
        mut listener: Listener,
        is_named: bool,
        stop: &CancellationToken,
    ) {
        loop {
            let error = tokio::select! {
                error = self.accept_all(forward, &target.client, &mut listener) => Some(error),
                () = self.until_client_is(Presence::Absent), if is_named => None,
                () = stop.cancelled() => None,
            };
            if error.is_none() {
                let _ = timeout(CLOSE_TIMEOUT, listener.close()).await;
            }
            let reopened = stop.run_until_cancelled(self.reopen(forward, target, error)).await;
            let Some(reopened) = reopened.flatten() else { return };
            listener = reopened;
        }
    }

    /// Listens again once the client is present. `error` has ended the last listener, unless that was given up.
    async fn reopen(
        &self,
        forward: &Forward,
        target: &Target,
        mut error: Option<ClientError>,
    ) -> Option<Listener> {
        let was_given_up = error.is_none();
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        loop {
            if let Some(error) = error {
                let is_final =
                    error.code() == Some(Code::PermissionDenied) || error.is(Reason::SandboxNotFound);
                let is_taken_over = was_given_up && error.is(Reason::ExistsInSandbox);
                if is_final || is_taken_over || matches!(forward, Forward::Agent(_)) {
                    tracing::debug!(%error, "a listener of an SSH connection has ended");
                    return None;
                }
                sleep(backoff.advance()).await;
            }
            self.until_client_is(Presence::Present).await;
            match listen(target, forward).await {
                Ok(listener) => return Some(listener),
                Err(next) => error = Some(next),
            }
        }
    }

    async fn accept_all(
        self: &Arc<Self>,
        forward: &Forward,
        client: &Client,
        listener: &mut Listener,
    ) -> ClientError {
        loop {
            let incoming = match listener.next().await {
                Ok(incoming) => incoming,
                Err(error) => return error,
            };
            let slot = Arc::clone(&self.slots).acquire_owned().await;
            let reverse = Arc::clone(self);
            let forward = forward.clone();
            let client = client.clone();
            self.spawn(async move {
                let _slot = slot;
                if let Err(error) = Box::pin(reverse.relay(&forward, &client, incoming)).await {
                    tracing::debug!(error, "cannot forward a connection to an SSH client");
                }
            });
        }
    }

    /// Takes the connection first, so that every later failure closes it.
    async fn relay(&self, to: &Forward, client: &Client, incoming: Incoming) -> Result<(), String> {
        let origin = incoming.origin().unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into());
        let connection = client.accept(incoming).await.map_err(|error| error.to_string())?;
        let _permit = (self.admit)().map_err(|full| full.to_string())?;
        // Only the end of the connection limits this wait. A channel that was given up would stay open, and not be counted.
        let Some(opened) = self.closed.run_until_cancelled(self.open_channel(to, origin)).await else {
            return Ok(());
        };
        let channel = opened.map_err(|error| error.to_string())?;
        let id = channel.id();
        let closed = self.closed.child_token();
        self.channels.lock().insert(id, closed.clone());
        forward(channel, connection, closed).await;
        self.channels.lock().remove(&id);
        Ok(())
    }

    async fn open_channel(&self, to: &Forward, origin: SocketAddr) -> Result<Channel<Msg>, russh::Error> {
        let client = &self.connection;
        match to {
            Forward::Port { address, port } => {
                let source = origin.ip().to_string();
                client
                    .channel_open_forwarded_tcpip(address, (*port).into(), source, origin.port().into())
                    .await
            }
            Forward::Path(path) => client.channel_open_forwarded_streamlocal(path).await,
            Forward::Agent(_) => client.channel_open_agent().await,
        }
    }
}

async fn listen(target: &Target, forward: &Forward) -> Result<Listener, ClientError> {
    Box::pin(target.client.listen(target.sandbox.clone(), forward.address())).await
}
