//! HTTP/2 connections to control nodes. The sessions of all agents of a process share them, and each tunnel has its own.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_tasks::connections::TunnelConnections;
use sandkeeper_proto::v1::agent_service_client::AgentServiceClient;
use sandkeeper_proto::{MAX_MESSAGE_BYTES, v1};
use sandkeeper_transport::Keepalive;
use sandkeeper_transport::tls::{Credentials, Dialer};
use tonic::transport::{Channel, Endpoint};

/// Half of what a control node allows on one connection.
pub(crate) const STREAMS_PER_CONNECTION: usize = 500;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Detects a control node that has gone silent.
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(4) };
/// A plain task cannot be resumed, so a tunnel must outlast a brief stall. There may also be thousands to ping.
const TUNNEL_KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(10), timeout: Duration::from_secs(20) };

/// All connections of this process. A connection is closed when its last lease is dropped.
#[derive(Debug)]
pub(crate) struct Connections {
    streams: usize,
    credentials: Option<Credentials>,
    open: Mutex<HashMap<SocketAddr, Vec<Weak<Connection>>>>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    /// The fingerprint of the agent's certificate when the connection was made.
    certificate: Option<String>,
    leases: AtomicUsize,
}

/// The right to use a connection for one session.
#[derive(Debug)]
pub(crate) struct Lease(Arc<Connection>);

impl Connections {
    /// `streams`: the most sessions that share a connection. With `credentials`, every connection uses mutual TLS.
    pub(crate) fn new(streams: usize, credentials: Option<Credentials>) -> Self {
        Self { streams, credentials, open: Mutex::default() }
    }

    /// The dialer for all connections of this process.
    pub(crate) fn dialer(&self) -> Dialer {
        self.credentials.clone().map_or_default(Dialer::member)
    }

    /// The roots that new connections use. `None` without TLS.
    pub(crate) fn tls_roots(&self) -> Option<v1::TlsRoots> {
        let credentials = self.credentials.as_ref()?;
        Some(v1::TlsRoots { own: credentials.ca_fingerprint(), trusted: credentials.trusted_fingerprints() })
    }

    /// The source of connections for the tunnels of one session.
    pub(crate) fn for_tunnels(
        &self,
        address: SocketAddr,
    ) -> Result<TunnelConnections, tonic::transport::Error> {
        Ok(TunnelConnections::new(endpoint(address, TUNNEL_KEEPALIVE)?, self.dialer()))
    }

    /// A connection with capacity for one more session. It is dialled when it is first used, and again after a loss.
    pub(crate) fn lease(&self, address: SocketAddr) -> Result<Lease, tonic::transport::Error> {
        let certificate = self.credentials.as_ref().map(|current| current.certificate().fingerprint.clone());
        let mut open = self.open.lock();
        let connections = open.entry(address).or_default();
        connections.retain(|connection| connection.strong_count() > 0);
        let mut free = connections
            .iter()
            .filter_map(Weak::upgrade)
            // An older certificate may have expired or been revoked.
            .filter(|connection| connection.certificate == certificate)
            .filter(|connection| connection.leases.load(Ordering::Relaxed) < self.streams);
        let connection = if let Some(connection) = free.next() {
            connection
        } else {
            let channel = self.dialer().connect_lazy(&endpoint(address, KEEPALIVE)?, CONNECT_TIMEOUT);
            let connection = Arc::new(Connection {
                channel,
                certificate: certificate.clone(),
                leases: AtomicUsize::new(0),
            });
            connections.push(Arc::downgrade(&connection));
            connection
        };
        // Counted under the lock, so that a connection never gets more than its share.
        connection.leases.fetch_add(1, Ordering::Relaxed);
        Ok(Lease(connection))
    }
}

impl Lease {
    /// A client on this connection.
    pub(crate) fn client(&self) -> AgentServiceClient<Channel> {
        client(self.0.channel.clone())
    }
}

fn endpoint(address: SocketAddr, keepalive: Keepalive) -> Result<Endpoint, tonic::transport::Error> {
    sandkeeper_transport::endpoint(&address.to_string(), keepalive)
}

fn client(channel: Channel) -> AgentServiceClient<Channel> {
    AgentServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.leases.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn leases_share_a_connection_up_to_its_streams() {
        let connections = Connections::new(2, None);
        let address = "127.0.0.1:1".parse().unwrap();
        let leases: Vec<_> = (0..3).map(|_| connections.lease(address).unwrap()).collect();
        assert!(Arc::ptr_eq(&leases[0].0, &leases[1].0));
        assert!(!Arc::ptr_eq(&leases[0].0, &leases[2].0));
        drop(leases);
        let fresh = connections.lease(address).unwrap();
        assert_eq!(Arc::strong_count(&fresh.0), 1);
        assert_eq!(connections.open.lock()[&address].len(), 1, "dead connections are forgotten");
    }
}
