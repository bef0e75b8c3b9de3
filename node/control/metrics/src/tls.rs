//! The metrics of certificates and handshakes.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use sandkeeper_control_consensus::security::{NodeSecurity, Port};
use sandkeeper_transport::tls::Credentials;
use sandkeeper_vocabulary::nanos::SECOND;

use crate::labels::OneLabel;

#[derive(Default)]
pub struct TlsMetrics {
    expiry: Gauge,
    reload_failures: Counter,
    handshake_failures: Family<OneLabel, Counter>,
}

impl TlsMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        to.register(
            "tls_certificate_expiry_timestamp_seconds",
            "Unix time at which this node's certificate or one of its CAs expires; 0 without a certificate",
            self.expiry.clone(),
        );
        to.register(
            "tls_reload_failures",
            "Changes of the TLS directory that could not be loaded",
            self.reload_failures.clone(),
        );
        to.register(
            "tls_handshake_failures",
            "Incoming connections that were refused or did not complete their handshake",
            self.handshake_failures.clone(),
        );
    }

    /// Copies the current values.
    pub fn compute(&self, security: &NodeSecurity) {
        let raise = |counter: &Counter, to| counter.inner().fetch_max(to, Ordering::Relaxed);
        self.expiry.set(security.expire_time() / SECOND);
        raise(&self.reload_failures, security.credentials().map_or(0, Credentials::reload_failures));
        for port in [Port::Api, Port::Peer] {
            let label = OneLabel { name: "port", value: port.name() };
            raise(&self.handshake_failures.get_or_create(&label), security.failed_handshakes(port));
        }
    }
}
