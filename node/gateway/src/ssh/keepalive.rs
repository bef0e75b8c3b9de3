//! Probes of a client that has logged in. They keep proxies open, and detect a laptop that sleeps.

use std::pin::pin;
use std::time::Duration;

use russh::server::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::socket::SocketState;

/// How often every client is sent something, because proxies close silent connections, some after 50 s.
const PROXY_INTERVAL: Duration = Duration::from_secs(20);
/// How often a client with remote forwards is probed.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(5);
/// A client that is probed, and silent for this long, is absent. This outlasts a change of access point. Any data counts,
/// because on a slow link the probe can wait behind much output.
const ABSENT_AFTER: Duration = Duration::from_secs(20);
/// How often the silence is checked while a probe has no response.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a client responds. An absent one may return, so its connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    Absent,
}

/// Run this for as long as the connection is open. russh's own keepalive cannot wait for the login.
pub(super) async fn keep_proxies_open(connection: &Handle) -> ! {
    loop {
        sleep(PROXY_INTERVAL).await;
        probe(connection).await;
    }
}

/// Keeps `presence` up to date.
pub(super) async fn follow_presence(
    connection: &Handle,
    socket: &SocketState,
    presence: &watch::Sender<Presence>,
) -> ! {
    loop {
        sleep(PRESENCE_INTERVAL).await;
        let mut response = pin!(probe(connection));
        while timeout(CHECK_INTERVAL, &mut response).await.is_err() {
            let is_absent = socket.silence() >= ABSENT_AFTER;
            presence.send_replace(if is_absent { Presence::Absent } else { Presence::Present });
        }
        presence.send_replace(Presence::Present);
    }
}

/// Sends a global request that every client refuses, as a keepalive does, and waits for the response.
async fn probe(connection: &Handle) {
    let _ = connection.cancel_forward_tcpip("keepalive".to_owned(), 0).await;
}
