//! Serves one TCP connection of a sandbox.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;

use sandkeeper_proto::v1::EgressProtocol;
use tokio::io::AsyncWriteExt;

use crate::dial::{Content, Dialer, Io};
use crate::http::{Forwarder, relay};
use crate::log::Stopped;
use crate::name::Name;
use crate::sandbox::{Connection, Socket};
use crate::sniff::{Protocol, sniff};

/// The fatal TLS alert `access_denied`.
const ACCESS_DENIED: [u8; 7] = [0x15, 3, 3, 0, 2, 2, 49];

/// `chosen` is the address that the sandbox connected to.
pub(crate) async fn serve(
    dialer: Arc<Dialer>,
    connection: Connection,
    socket: Socket,
    chosen: SocketAddrV4,
) -> io::Result<()> {
    let sandbox = Arc::clone(&connection.sandbox);
    // The server may speak first, and then only the sandbox's own lookups tell its name.
    let name = sandbox.name_of(*chosen.ip(), chosen.port());
    if !sandbox.policy().inspects(name.as_ref(), chosen.port()) {
        return pass(&dialer, &connection, Box::new(socket), name, chosen, Content::Opaque).await;
    }
    match sniff(socket).await? {
        (Protocol::Http, client) => Forwarder::new(dialer, connection, chosen).serve_plain(client).await,
        (Protocol::Other, client) => pass(&dialer, &connection, client, None, chosen, Content::Opaque).await,
        (Protocol::Tls { name, protocols }, client) => {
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
