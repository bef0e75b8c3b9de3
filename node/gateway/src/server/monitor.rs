//! The gateway's readiness and metrics, for its monitoring port.

use std::fmt;
use std::time::{Duration, SystemTime};

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use sandkeeper_telemetry::endpoint::Monitored;
use sandkeeper_telemetry::metrics::{encode, timestamp};
use sandkeeper_transport::tls::HttpsCertificate;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::gateway::Gateway;

/// The deadline of the call that checks the cluster.
const CHECK_DEADLINE: Duration = Duration::from_secs(2);
/// How long the result of that call is reused. The port has no authentication, so it must not amplify load.
const CHECK_LIFETIME: Duration = Duration::from_secs(1);

/// What a gateway's monitoring port serves.
pub struct Monitor {
    gateway: Gateway,
    https_certificate: Option<HttpsCertificate>,
    client_certificate_expiry: Box<dyn Fn() -> Option<SystemTime> + Send + Sync>,
    last_check: Mutex<Option<Check>>,
}

/// A call that has checked the cluster.
struct Check {
    time: Instant,
    result: Result<(), String>,
}

impl Monitor {
    /// `client_certificate_expiry` is called at each scrape, and may block.
    pub fn new(
        gateway: Gateway,
        https_certificate: Option<HttpsCertificate>,
        client_certificate_expiry: impl Fn() -> Option<SystemTime> + Send + Sync + 'static,
    ) -> Self {
        let client_certificate_expiry = Box::new(client_certificate_expiry);
        Self { gateway, https_certificate, client_certificate_expiry, last_check: Mutex::default() }
    }
}

impl Monitored for Monitor {
    async fn ready(&self) -> Result<(), String> {
        if self.gateway.is_draining() {
            return Err("the gateway is shutting down".to_owned());
        }
        let mut last = self.last_check.lock().await;
        if let Some(check) = last.as_ref().filter(|check| check.time.elapsed() < CHECK_LIFETIME) {
            return check.result.clone();
        }
        let client = self.gateway.own_client().with_deadline(CHECK_DEADLINE);
        let result = Box::pin(client.who_am_i()).await.map(drop);
        let result = result.map_err(|error| format!("the gateway cannot use the cluster: {error}"));
        *last = Some(Check { time: Instant::now(), result: result.clone() });
        result
    }

    fn scrape(&self, is_ready: bool) -> Result<String, fmt::Error> {
        let to = &mut Registry::with_prefix("sandkeeper");
        for (name, help, value) in [
            (
                "gateway_ready",
                "1 if a control node responds and accepts the gateway's credentials",
                i64::from(is_ready),
            ),
            (
                "gateway_https_certificate_expiry_timestamp_seconds",
                "Unix time at which the HTTPS certificate expires; 0 without a certificate",
                timestamp(self.https_certificate.as_ref().and_then(HttpsCertificate::expires)),
            ),
            (
                "tls_certificate_expiry_timestamp_seconds",
                "Unix time at which the gateway's client certificate expires; 0 without a certificate",
                timestamp((self.client_certificate_expiry)()),
            ),
        ] {
            to.register(name, help, ConstGauge::new(value));
        }
        self.gateway.metrics().register(to);
        encode(to)
    }
}
