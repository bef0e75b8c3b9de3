//! The SSH server, which gives each key its own boxes.
//!
//! `connection` runs the protocol with `handler`, and `logins` decides who gets in. `user` then serves the channels: `start`
//! brings one of the key's `boxes` to RUNNING, `channels` connects to it, and `awake` keeps it from becoming idle.
//! `local` serves the forwards into a box, and `channels` also those out of it.

mod awake;
mod boxes;
mod channels;
mod commands;
mod config;
mod connection;
mod handler;
mod keepalive;
mod limits;
mod local;
mod logins;
mod messages;
mod socket;
mod start;
mod user;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

pub use self::config::{HostKey, HostKeyError, SshConfig};
use self::logins::Logins;
use crate::gateway::Gateway;
use crate::telemetry::metrics::SshLogin;

/// The most refused connections that are being sent a reason. Further ones are closed without a message.
const MAX_REFUSALS: usize = 128;
/// The pause after a failed accept. The usual cause, a lack of file descriptors, lasts a while.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How often the cluster's host key is read, because securing a cluster replaces it, and the pause after a failure.
const HOST_KEY_INTERVAL: Duration = Duration::from_secs(30);
const HOST_KEY_BACKOFF: Duration = Duration::from_secs(1);

/// `None` until there is a host key.
type Protocol = Option<Arc<russh::server::Config>>;

/// The socket of a gateway's SSH server.
#[derive(Debug)]
pub struct SshListener {
    listener: TcpListener,
    config: SshConfig,
}

impl SshListener {
    /// Binds `address`.
    pub async fn bind(address: SocketAddr, config: SshConfig) -> io::Result<Self> {
        Ok(Self { listener: sandkeeper_transport::bind(address).await?, config })
    }

    /// The log target whose warnings a program must pass to [`Self::intercept_log`].
    pub const LOG_TARGET: &str = "russh::server::encrypted";

    /// Takes a warning of the SSH library, on the thread that logs it. Returns true if it is no concern of the log. The
    /// library reports a client's closed output in no other way, so without this `ssh HOST yes | head` never ends.
    pub fn intercept_log(message: &str) -> bool {
        channels::intercept_log(message)
    }

    /// The address of the socket.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves logins in tasks of `gateway`, until that stops. Clients wait until the host key is known.
    pub fn spawn(self, gateway: &Gateway) {
        let Self { listener, mut config } = self;
        let host_key = config.host_key.take();
        let logins = Arc::new(Logins::new(gateway.clone(), config));
        gateway.tasks().spawn(gateway.stopping().clone().run_until_cancelled_owned(async move {
            let (publish, protocol) = watch::channel(None);
            tokio::join!(
                follow_host_key(logins.gateway(), host_key, &publish),
                accept(listener, &logins, protocol)
            );
        }));
    }
}

async fn follow_host_key(gateway: &Gateway, from_file: Option<HostKey>, protocol: &watch::Sender<Protocol>) {
    let mut current = String::new();
    let mut publish = |key: HostKey| {
        if key.fingerprint() != current {
            current = key.fingerprint();
            tracing::info!(fingerprint = current, "using an SSH host key");
            protocol.send_replace(Some(connection::protocol(key)));
        }
    };
    if let Some(key) = from_file {
        publish(key);
        return;
    }
    loop {
        let response = Box::pin(gateway.own_client().get_ssh_host_key()).await;
        match response.map(|response| HostKey::from_seed(&response.seed)) {
            Ok(Some(key)) => publish(key),
            Ok(None) => tracing::error!("the cluster's SSH host key is malformed"),
            Err(error) => tracing::warn!(%error, "cannot read the cluster's SSH host key"),
        }
        let has_key = protocol.borrow().is_some();
        sleep(if has_key { HOST_KEY_INTERVAL } else { HOST_KEY_BACKOFF }).await;
    }
}

async fn accept(listener: TcpListener, logins: &Arc<Logins>, mut protocol: watch::Receiver<Protocol>) {
    let tasks = logins.gateway().tasks();
    let refusals = Arc::new(Semaphore::new(MAX_REFUSALS));
    let mut incoming = sandkeeper_transport::incoming(listener);
    while let Some(accepted) = incoming.next().await {
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an SSH connection");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        // No handshake is possible before the host key is known.
        let current = protocol.wait_for(Option::is_some).await.ok().and_then(|current| current.clone());
        let Some(current) = current else { continue };
        let Ok(remote) = stream.peer_addr() else { continue };
        match logins.admit(remote) {
            Ok(handshake) => {
                tasks.spawn(connection::serve(Arc::clone(logins), current, stream, remote, handshake));
            }
            Err(message) => {
                tracing::debug!(%remote, message, "refusing an SSH connection");
                logins.gateway().metrics().count_ssh_login(SshLogin::Limited);
                let Ok(permit) = Arc::clone(&refusals).try_acquire_owned() else { continue };
                tasks.spawn(async move {
                    connection::refuse(stream, message).await;
                    drop(permit);
                });
            }
        }
    }
}
