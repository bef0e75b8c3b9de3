//! Which connections this node accepts and makes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_pki::Kind;
use sandkeeper_transport::ConnectionInfo;
use sandkeeper_transport::tls::{Acceptor, Dialer, Policy};

use super::NodeSecurity;

/// Each port logs at most one refused connection in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A gRPC port of a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// For clients and agents. The authorization layer checks their credentials.
    Api,
    /// For other control nodes.
    Peer,
}

impl Port {
    /// Its name in logs and metrics.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Peer => "peer",
        }
    }
}

/// The refused connections of each port.
#[derive(Default)]
pub(super) struct Failures {
    counts: [AtomicU64; 2],
    logged: [Mutex<Option<Instant>>; 2],
}

impl Failures {
    fn record(&self, port: Port, remote: Option<SocketAddr>, reason: &str) {
        let total = self.counts[port as usize].fetch_add(1, Ordering::Relaxed) + 1;
        let mut logged = self.logged[port as usize].lock();
        if logged.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            let remote = remote.map(tracing::field::display);
            tracing::warn!(port = port.name(), remote, reason, total, "refused a connection");
        }
    }
}

impl NodeSecurity {
    /// Dials either port of another control node. Connections to a node close when it is revoked.
    pub fn dialer(&self) -> Dialer {
        self.credentials().map_or_else(Dialer::default, |credentials| {
            Dialer::member(credentials.clone()).with_plain_fallback().with_policy(self.policy(Port::Peer))
        })
    }

    /// Accepts the connections of `port`.
    pub fn acceptor(&self, port: Port) -> Acceptor {
        let this = self.clone();
        Acceptor::new(self.credentials().cloned())
            .with_policy(self.policy(port))
            .on_failure(move |remote, reason| this.0.failures.record(port, remote, reason))
    }

    /// How many connections to `port` were refused or did not complete their handshake.
    #[doc(hidden)]
    pub fn failed_handshakes(&self, port: Port) -> u64 {
        self.0.failures.counts[port as usize].load(Ordering::Relaxed)
    }

    fn policy(&self, port: Port) -> Policy {
        let this = self.clone();
        Policy::new(move |other| this.admits(port, other), self.0.changed.subscribe())
    }

    fn admits(&self, port: Port, other: &ConnectionInfo) -> bool {
        match port {
            _ if !other.tls => !self.is_secured(),
            Port::Api => true,
            Port::Peer => other.certificate.as_deref().is_some_and(|certificate| {
                let is_node =
                    certificate.identity.as_ref().is_some_and(|identity| identity.kind == Kind::Node);
                is_node && !self.is_revoked(certificate)
            }),
        }
    }
}
