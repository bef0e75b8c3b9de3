//! The latency of creates, by mode and outcome.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use sandkeeper_proto::Reason;
use sandkeeper_telemetry::metrics::{Labels, latency_histogram};
use tokio::time::Instant;
use tonic::{Code, Status};

const MODES: [&str; 3] = ["fast", "strong", "batch"];
const OUTCOMES: [&str; 6] = ["ok", "duplicate", "rejected", "rolled_back", "timeout", "unavailable"];

pub struct CreateMetrics(Family<Labels<2>, Histogram>);

/// Records one create when it is dropped. A create whose caller gives up counts as a timeout.
pub struct CreateTimer<'a> {
    metrics: &'a CreateMetrics,
    mode: &'static str,
    outcome: &'static str,
    began: Instant,
}

impl Default for CreateMetrics {
    fn default() -> Self {
        let family: Family<Labels<2>, Histogram> = Family::new_with_constructor(latency_histogram);
        // A rate needs a sample from before the first observation.
        for mode in MODES {
            for outcome in OUTCOMES {
                drop(family.get_or_create(&[("mode", mode), ("outcome", outcome)]));
            }
        }
        Self(family)
    }
}

impl CreateMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        let help = "Time from the arrival of a create at this node to its response, by mode and outcome";
        to.register("create_seconds", help, self.0.clone());
    }

    /// `mode` is one of [`MODES`].
    pub fn start(&self, mode: &'static str) -> CreateTimer<'_> {
        CreateTimer { metrics: self, mode, outcome: "timeout", began: Instant::now() }
    }
}

impl CreateTimer<'_> {
    /// `result`: whether the create repeated an earlier request, or its error.
    pub fn finish(mut self, result: Result<bool, &Status>) {
        self.outcome = match result {
            Ok(false) => "ok",
            Ok(true) => "duplicate",
            Err(status) => outcome_of(status),
        };
    }
}

impl Drop for CreateTimer<'_> {
    fn drop(&mut self) {
        let labels = [("mode", self.mode), ("outcome", self.outcome)];
        self.metrics.0.get_or_create(&labels).observe(self.began.elapsed().as_secs_f64());
    }
}

fn outcome_of(status: &Status) -> &'static str {
    let has_reason = |reason| sandkeeper_proto::status::reason_of(status) == reason;
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => "timeout",
        Code::Unavailable | Code::Internal | Code::Unknown | Code::DataLoss => "unavailable",
        _ if has_reason(Reason::Overloaded) => "unavailable",
        _ if has_reason(Reason::RolledBack) => "rolled_back",
        _ => "rejected",
    }
}
