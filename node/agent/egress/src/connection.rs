//! Serves one TCP connection of a sandbox.
//!
//! The sandbox has *chosen* an address, and may then name a server in TLS or HTTP. An *early* connection leads to the
//! chosen address, and is opened before that name is known.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1::EgressProtocol;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::dial::{CONNECT_TIMEOUT, Content, DialError, Dialer, Io};
use crate::handshake::Syn;
use crate::http::{Forwarder, relay};
use crate::log::Stopped;
use crate::policy::Destination;
use crate::sandbox::{Connection, Slot, Socket};
use crate::sniff::{Protocol, Sniffed, sniff};
use crate::stream::Stream;
use sandkeeper_egress_rules::Name;

/// The fatal TLS alert `access_denied`.
const ACCESS_DENIED: [u8; 7] = [0x15, 3, 3, 0, 2, 2, 49];
/// How long a connection without a server may wait for its first byte. With a server, that decides.
const UNUSED_TIMEOUT: Duration = Duration::from_mins(5);

/// How a connection has reached the proxy.
pub(crate) enum Arrival {
    /// The sandbox's `connect` waits for the proxy.
    Held(Syn),
    /// This host cannot hold handshakes, or another proxy has released this one.
    Accepted(Stream),
}

impl Arrival {
    async fn accept(self, slot: Slot) -> io::Result<Socket> {
        let stream = match self {
            Self::Accepted(stream) => stream,
            Self::Held(syn) => {
                let stream = slot.connection.expect_stream();
                syn.release()?;
                timeout(CONNECT_TIMEOUT, stream).await?.map_err(io::Error::other)?
            }
        };
        Ok(slot.fill(stream))
    }

    fn reject(self, cause: io::ErrorKind) -> io::Result<()> {
        match self {
            Self::Held(syn) => syn.reject(cause),
            // Dropping it resets it.
            Self::Accepted(_) => Ok(()),
        }
    }
}

/// `chosen` is the address that the sandbox connects to.
pub(crate) async fn serve(
    dialer: Arc<Dialer>,
    slot: Slot,
    arrival: Arrival,
    chosen: SocketAddrV4,
) -> io::Result<()> {
    let connection = slot.connection.clone();
    let sandbox = Arc::clone(&connection.sandbox);
    let name = dialer.identify(&sandbox, chosen).await;
    let host = || name.as_ref().map_or_else(|| chosen.ip().to_string(), Name::to_string);
    let fail = |arrival: Arrival, DialError { stopped, cause }| {
        sandbox.record(EgressProtocol::Tcp, host(), chosen.port(), Err(&stopped));
        arrival.reject(cause)
    };
    if !sandbox.policy().inspects(name.as_ref(), chosen.port()) {
        let server = match dialer.reach(&connection, name.as_ref(), chosen, Content::Opaque).await {
            Ok(server) => server,
            Err(error) => return fail(arrival, error),
        };
        sandbox.record(EgressProtocol::Tcp, host(), chosen.port(), Ok(""));
        relay(&connection, arrival.accept(slot).await?, server.stream).await;
        return Ok(());
    }
    // The server is dialled before the handshake completes, so that the sandbox's `connect` has its result.
    let early = match dialer.dial_early(&connection, name.as_ref(), chosen).await {
        Ok(early) => early,
        Err(error) => return fail(arrival, error),
    };
    let mut client = BufReader::with_capacity(1, arrival.accept(slot).await?);
    let Some(mut server) = early else {
        // A server may speak first only under an address rule. The timeout of `sniff` then lets it.
        let to = Destination { name: None, address: Some(*chosen.ip()), port: chosen.port() };
        if sandbox.policy().check(&to).is_err() {
            timeout(UNUSED_TIMEOUT, client.fill_buf()).await??;
        }
        return inspect(dialer, connection, client, chosen).await;
    };
    let (is_client_first, has_closed) = tokio::select! {
        biased;
        first = client.fill_buf() => (true, first?.is_empty()),
        first = server.fill_buf() => (false, first?.is_empty()),
    };
    if has_closed {
        sandbox.record(EgressProtocol::Tcp, host(), chosen.port(), Ok(""));
        return tokio::try_join!(client.shutdown(), server.shutdown()).map(drop);
    }
    connection.replace_early(Some(server));
    if is_client_first {
        inspect(dialer, connection, client, chosen).await
    } else {
        pass(&dialer, &connection, Box::new(client), None, chosen, Content::Opaque).await
    }
}

/// Serves a connection according to the server that its first bytes name.
async fn inspect(
    dialer: Arc<Dialer>,
    connection: Connection,
    socket: BufReader<Socket>,
    chosen: SocketAddrV4,
) -> io::Result<()> {
    let sandbox = Arc::clone(&connection.sandbox);
    let Sniffed { protocol, stream: client } = sniff(socket).await?;
    match protocol {
        Protocol::Http => Forwarder::new(dialer, connection, chosen).serve_plain(client).await,
        Protocol::Other => pass(&dialer, &connection, client, None, chosen, Content::Opaque).await,
        Protocol::Tls { name, protocols } => {
            let policy = sandbox.policy();
            let host = name.as_ref().and_then(|name| Some((name, policy.host(name, chosen.port())?)));
            let Some((name, host)) = host else {
                return pass(&dialer, &connection, client, name, chosen, Content::PassedTls).await;
            };
            let Some(tls) = &host.tls else {
                let reason =
                    host.headers.as_ref().err().map_or("the agent has no certificate for it", String::as_str);
                let stopped = Stopped::Failed(reason.to_owned());
                sandbox.record(EgressProtocol::Https, name.to_string(), chosen.port(), Err(&stopped));
                connection.abort();
                return Ok(());
            };
            Forwarder::new(dialer, connection, chosen).serve_tls(client, name.clone(), tls, protocols).await
        }
    }
}

/// Relays the connection unread, if it is allowed.
async fn pass(
    dialer: &Dialer,
    connection: &Connection,
    mut client: Box<dyn Io>,
    name: Option<Name>,
    chosen: SocketAddrV4,
    content: Content,
) -> io::Result<()> {
    let dialed = dialer.dial(connection, name.as_ref(), chosen, content).await;
    let protocol = if content == Content::PassedTls { EgressProtocol::Tls } else { EgressProtocol::Tcp };
    let host = name.map_or_else(|| chosen.ip().to_string(), |name| name.to_string());
    connection.sandbox.record(protocol, host, chosen.port(), dialed.as_ref().map(|_| ""));
    match dialed {
        Ok(server) => relay(connection, client, server.stream).await,
        Err(Stopped::Refused(_)) if content == Content::PassedTls => {
            client.write_all(&ACCESS_DENIED).await?;
            client.shutdown().await?;
        }
        Err(_) => connection.abort(),
    }
    Ok(())
}
