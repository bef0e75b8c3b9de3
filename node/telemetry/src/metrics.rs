//! The metrics that every server has, and helpers for defining others.

use std::fmt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use sandkeeper_system::unix_time;

use crate::audit::{DROPPED_ACCESSES, DROPPED_REFUSALS};
use crate::process::ProcessCollector;

/// The log lines that this process could not write. The program that sets up logging counts them here.
pub static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// `N` labels. Their values are constants, so that users cannot add series.
pub type Labels<const N: usize> = [(&'static str, &'static str); N];

static COMMON: LazyLock<Registry> = LazyLock::new(|| {
    let mut registry = Registry::default();
    // The Prometheus text format has no type `info`.
    let build = Family::<Labels<1>, Gauge>::default();
    build.get_or_create(&[("version", sandkeeper_proto::PRODUCT_VERSION)]).set(1);
    registry.register("sandkeeper_build_info", "Always 1, with the program's version as a label", build);
    registry.register_collector(Box::new(DroppedLogLines));
    registry.register_collector(Box::new(ProcessCollector));
    registry
});

#[derive(Debug)]
struct DroppedLogLines;

impl Collector for DroppedLogLines {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let lines = ConstCounter::new(DROPPED_LOG_LINES.load(Ordering::Relaxed));
        let name = "sandkeeper_dropped_log_lines";
        let help = "Log lines that standard error did not accept.";
        lines.encode(encoder.encode_descriptor(name, help, None, lines.metric_type())?)?;
        let name = "sandkeeper_dropped_audit_lines";
        let help = "Lines that are missing from the audit log.";
        let mut family = encoder.encode_descriptor(name, help, None, lines.metric_type())?;
        for (kind, dropped) in [("access", &DROPPED_ACCESSES), ("refusal", &DROPPED_REFUSALS)] {
            ConstCounter::new(dropped.load(Ordering::Relaxed))
                .encode(family.encode_family(&[("kind", kind)])?)?;
        }
        Ok(())
    }
}

/// Encodes `registry` and the metrics of the process as OpenMetrics. This reads `/proc`.
pub fn encode(registry: &Registry) -> Result<String, fmt::Error> {
    let mut text = String::new();
    encode_registry(&mut text, registry)?;
    encode_registry(&mut text, &COMMON)?;
    encode_eof(&mut text)?;
    Ok(text)
}

/// A histogram of seconds, from a request in memory to a start with an image pull.
pub fn latency_histogram() -> Histogram {
    Histogram::new([
        0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0,
        300.0,
    ])
}

/// The value of a `_timestamp_seconds` gauge: Unix time, or 0 for `None`.
pub fn timestamp(time: Option<SystemTime>) -> i64 {
    time.map_or(0, |time| unix_time::since_epoch(time).as_secs() as i64)
}
