//! Local forwards (`ssh -L`, `-D` and `-W`): a client's connections to the ports and Unix sockets of its box.

use russh::server::{ChannelOpenHandle, Msg};
use russh::{Channel, ChannelOpenFailure};
use sandkeeper_client::{Client, ClientError, PortReader, PortWriter, Reason, v1};
use tokio_util::sync::CancellationToken;

use super::boxes::BoxError;
use super::channels;
use super::messages::plain;
use super::user::User;
use crate::gateway::reference;

/// The codes of RFC 4254 for a channel that is not opened.
const PROHIBITED: u32 = 1;
const CONNECT_FAILED: u32 = 2;

/// What a channel leads to.
pub(super) enum Destination {
    Port { host: String, port: u16 },
    Path(String),
}

impl Destination {
    async fn connect(
        &self,
        client: &Client,
        sandbox: v1::Sandbox,
    ) -> Result<(PortWriter, PortReader), ClientError> {
        let target = reference(&sandbox);
        let (host, port) = match self {
            Self::Path(path) => return client.connect_path(target, path.clone()).await,
            Self::Port { host, port } => (host.to_ascii_lowercase(), *port),
        };
        // The agent connects from outside, which needs no process in the box, and works with every supervisor.
        match host.as_str() {
            "localhost" | "127.0.0.1" => client.forward_port(target, port).await,
            "::1" => match client.connect_host(target.clone(), host, port).await {
                Err(_) => client.forward_port(target, port).await,
                connected => connected,
            },
            // A box that was a warm instance has another host name.
            name if name == sandbox.name => client.connect_host(target, String::new(), port).await,
            _ => client.connect_host(target, host, port).await,
        }
    }

    fn failure(&self, error: &BoxError) -> ChannelOpenFailure {
        let reason = plain(&error.to_string());
        match (self, error) {
            (Self::Port { .. }, BoxError::Cluster(error)) if error.is(Reason::DeniedInSandbox) => {
                prohibited(format!("forwarding reaches only your own box: {reason}"))
            }
            _ => ChannelOpenFailure::Other { code: CONNECT_FAILED, reason },
        }
    }
}

pub(super) fn prohibited(reason: String) -> ChannelOpenFailure {
    ChannelOpenFailure::Other { code: PROHIBITED, reason }
}

/// Serves a channel. `closed` is cancelled when the client has closed it.
pub(super) async fn serve(
    user: &User,
    channel: Channel<Msg>,
    reply: ChannelOpenHandle,
    destination: Destination,
    closed: CancellationToken,
) {
    let client = user.login.boxes.client();
    let connect = user.in_selected_box(|sandbox| Box::pin(destination.connect(client, sandbox)));
    match closed.run_until_cancelled(Box::pin(connect)).await {
        Some(Ok(connection)) => {
            reply.accept().await;
            channels::forward(channel, connection, closed).await;
        }
        Some(Err(error)) => reply.reject(destination.failure(&error)).await,
        None => {}
    }
}
