//! The connections of one session's tunnels. Each carries one tunnel at a time, and is then kept for the next one,
//! which saves a TCP and a TLS handshake.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_proto::MAX_MESSAGE_BYTES;
use sandkeeper_proto::v1::agent_service_client::AgentServiceClient;
use sandkeeper_transport::tls::Dialer;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// What a control node may send into a tunnel before it is read, in bytes.
const WINDOW: u32 = 1024 * 1024;
/// The most idle connections.
const MAX_IDLE: usize = 4;
/// A connection gets no new tunnel after this age, so that a renewed certificate is used soon, and an agent without
/// tunnels holds no connection for them.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Makes and keeps the tunnel connections to one control node. Clones share the idle ones.
#[derive(Clone, Debug)]
pub struct TunnelConnections(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    endpoint: Endpoint,
    dialer: Dialer,
    /// Each with the task that closes it.
    idle: Mutex<Vec<(TunnelConnection, AbortOnDropHandle<()>)>>,
}

/// A connection. Dropping it and its streams closes it.
#[derive(Debug)]
pub(crate) struct TunnelConnection {
    pub(crate) client: AgentServiceClient<Channel>,
    expires: Instant,
}

impl TunnelConnections {
    pub fn new(endpoint: Endpoint, dialer: Dialer) -> Self {
        let endpoint = endpoint.initial_stream_window_size(WINDOW).initial_connection_window_size(WINDOW);
        Self(Arc::new(Shared { endpoint, dialer, idle: Mutex::default() }))
    }

    /// A new connection, which is dialled when it is first used. With one stream, it has no writes to coalesce.
    pub(crate) fn connect(&self) -> TunnelConnection {
        let channel = self.0.dialer.connect_lazy_direct(self.0.endpoint.clone(), CONNECT_TIMEOUT);
        let client = AgentServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        TunnelConnection { client, expires: Instant::now() + MAX_AGE }
    }

    /// Takes the idle connection that was used last.
    pub(crate) fn take_idle(&self) -> Option<TunnelConnection> {
        self.0.idle.lock().pop().map(|(connection, _)| connection)
    }

    /// Keeps a connection whose tunnel has ended.
    pub(crate) fn keep(&self, connection: TunnelConnection) {
        let (expires, shared) = (connection.expires, Arc::downgrade(&self.0));
        let mut idle = self.0.idle.lock();
        if idle.len() >= MAX_IDLE || expires <= Instant::now() {
            return;
        }
        let close = tokio::spawn(async move {
            sleep_until(expires).await;
            if let Some(shared) = shared.upgrade() {
                shared.idle.lock().retain(|(connection, _)| connection.expires > expires);
            }
        });
        idle.push((connection, AbortOnDropHandle::new(close)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn few_connections_are_kept_and_only_until_they_expire() {
        let connections =
            TunnelConnections::new(Endpoint::from_static("http://127.0.0.1:1"), Dialer::default());
        for _ in 0..=MAX_IDLE {
            connections.keep(connections.connect());
        }
        assert_eq!(std::iter::from_fn(|| connections.take_idle()).count(), MAX_IDLE);
        let expires = Instant::now() + Duration::from_millis(10);
        connections.keep(TunnelConnection { expires, ..connections.connect() });
        let closed = async {
            while !connections.0.idle.lock().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(MAX_AGE, closed).await.unwrap();
    }
}
