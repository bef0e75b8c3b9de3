//! One connection, from its handshake to its end.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use russh::keys::Algorithm;
use russh::server::{Config, start_stream};
use russh::{Disconnect, MethodKind, SshId};
use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::channels::{Addresses, MAX_REVERSE_CHANNELS, QUEUED_MESSAGES, Readers};
use super::config::HostKey;
use super::handler::{Handler, MAX_CHANNELS, MAX_LOGIN_ATTEMPTS, WINDOW_BYTES};
use super::keepalive::keep_proxies_open;
use super::limits::Slot;
use super::logins::Logins;
use super::socket::{ClientSocket, SocketState};

/// Clients choose their dialect by this line. Unless it starts with OpenSSH's name and a version, some swap the paths of
/// a new SFTP link, and OpenSSH's client does not report a closed output.
const SERVER_ID: &str = "SSH-2.0-OpenSSH_9.9 Sandkeeper";
/// The timeout for the client's first line.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout from the greeting to the login. A person may have to confirm the host key and type a passphrase.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(1);
/// A silent client is probed this often. russh also probes one that has not logged in, which OpenSSH treats as an error,
/// so this must not be less than [`LOGIN_TIMEOUT`].
const KEEPALIVE_INTERVAL: Duration = LOGIN_TIMEOUT;
const KEEPALIVE_PROBES: usize = 2;
/// Ends a connection whose client reads nothing, so that it cannot be probed.
const STALL_TIMEOUT: Duration = Duration::from_mins(3);
/// How long a client may take to read why it is disconnected.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The protocol's settings. russh's default algorithms are modern, except for RSA with SHA-1.
pub(super) fn protocol(host_key: HostKey) -> Arc<Config> {
    let mut config = Config::default();
    config.server_id = SshId::Standard(Cow::Borrowed(SERVER_ID));
    config.keys = vec![host_key.0];
    config.preferred.key.to_mut().retain(|algorithm| *algorithm != Algorithm::Rsa { hash: None });
    config.methods = [MethodKind::PublicKey].as_slice().into();
    // There is no password to guess, and a delay would slow down every client that offers another key first.
    config.auth_rejection_time = Duration::ZERO;
    config.max_auth_attempts = MAX_LOGIN_ATTEMPTS;
    config.keepalive_interval = Some(KEEPALIVE_INTERVAL);
    config.keepalive_max = KEEPALIVE_PROBES;
    config.inactivity_timeout = Some(STALL_TIMEOUT);
    // russh also counts channels that are closing, and refuses without naming the limit.
    config.max_channels = 2 * (MAX_CHANNELS + MAX_REVERSE_CHANNELS);
    config.window_size = WINDOW_BYTES;
    config.channel_buffer_size = QUEUED_MESSAGES;
    Arc::new(config)
}

/// Serves a connection until it closes or the gateway stops.
pub(super) async fn serve(
    logins: Arc<Logins>,
    protocol: Arc<Config>,
    stream: TcpStream,
    remote: SocketAddr,
    handshake: Slot<IpAddr>,
) {
    let stopping = logins.gateway().stopping();
    let closed = stopping.child_token();
    let close_channels = closed.clone().drop_guard();
    let (logged_in, user) = oneshot::channel();
    let Ok(local) = stream.local_addr() else { return };
    let addresses = Addresses { remote, local };
    let readers = Readers::default();
    let socket = SocketState::default();
    let stream = ClientSocket::new(stream, socket.clone());
    let handler =
        Handler::new(Arc::clone(&logins), addresses, socket.clone(), readers.clone(), closed, logged_in);
    let greeting = timeout(GREETING_TIMEOUT, Box::pin(start_stream(protocol, stream, handler)));
    let Some(Ok(Ok((handle, session)))) = stopping.run_until_cancelled(greeting).await else { return };
    let mut session = Box::pin(async move {
        if let Err(error) = readers.watch(session).await {
            tracing::debug!(%remote, %error, "an SSH connection failed");
        }
    });
    let user = tokio::select! {
        biased;
        () = sleep(LOGIN_TIMEOUT) => return,
        () = stopping.cancelled() => return,
        Ok(user) = user => user,
        () = &mut session => return,
    };
    // The connection now counts against the limits of its key, and no longer as a handshake.
    drop(handshake);
    socket.end_handshake();
    let _in_progress = logins.gateway().in_progress().token();
    let _counted = logins.gateway().metrics().open_ssh_session();
    let key = user.login.boxes.key();
    tracing::info!(%remote, key = key.id, namespace = key.namespace, "SSH login");

    let disconnect_reason = tokio::select! {
        () = &mut session => None,
        () = stopping.cancelled() => Some("the gateway is shutting down; log in again"),
        () = Box::pin(logins.revoked(&user.login)) => Some("your key was removed"),
        never = Box::pin(user.keep_boxes_awake()) => match never {},
        never = keep_proxies_open(&handle) => match never {},
    };
    drop(close_channels);
    if let Some(message) = disconnect_reason {
        let disconnect = handle.disconnect(Disconnect::ByApplication, message.to_owned(), String::new());
        let _ = timeout(DISCONNECT_TIMEOUT, async { tokio::join!(disconnect, &mut session) }).await;
    }
    drop(session);
    stopping.run_until_cancelled(Box::pin(user.release_boxes())).await;
}

/// Tells a client why it is not served, without the cost of a key exchange.
pub(super) async fn refuse(mut stream: TcpStream, message: &str) {
    let send = async {
        stream.write_all(&refusal(message)).await?;
        stream.shutdown().await?;
        // Closing a socket with unread data resets the connection, which can discard the message.
        copy(&mut stream, &mut sink()).await
    };
    let _ = timeout(DISCONNECT_TIMEOUT, send).await;
}

/// The server's first line, and an unencrypted SSH_MSG_DISCONNECT (RFC 4253, sections 6 and 11.1).
fn refusal(message: &str) -> Vec<u8> {
    const MSG_DISCONNECT: u8 = 1;
    let mut payload = vec![MSG_DISCONNECT];
    payload.put_u32(Disconnect::TooManyConnections as u32);
    payload.put_u32(message.len() as u32);
    payload.put_slice(message.as_bytes());
    // An empty language tag.
    payload.put_u32(0);
    // At least 4 bytes, which fill the packet and its 5 bytes of lengths to a multiple of 8.
    let padding = (payload.len() + 9).next_multiple_of(8) - payload.len() - 5;
    let mut bytes = format!("{SERVER_ID}\r\n").into_bytes();
    bytes.put_u32((1 + payload.len() + padding) as u32);
    bytes.put_u8(padding as u8);
    bytes.put_slice(&payload);
    bytes.put_bytes(0, padding);
    bytes
}
