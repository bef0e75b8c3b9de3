//! The sampler and the exporter of this process.

use std::sync::OnceLock;

use opentelemetry::trace::{SpanKind, TraceId};
use opentelemetry_sdk::trace::{Sampler, SamplingDecision, ShouldSample};

use super::config::{Config, Endpoint, Error, variable};
use super::export::Queue;

static TRACER: OnceLock<Tracer> = OnceLock::new();

pub(super) struct Tracer {
    sampler: Box<dyn ShouldSample>,
    pub(super) queue: Queue,
}

impl Tracer {
    /// `None` if tracing is off.
    #[inline]
    pub(super) fn get() -> Option<&'static Self> {
        TRACER.get()
    }

    /// Whether to record a new trace with this random ID.
    pub(super) fn samples(&self, trace_id: TraceId) -> bool {
        let result = self.sampler.should_sample(None, trace_id, "", &SpanKind::Server, &[], &[]);
        result.decision == SamplingDecision::RecordAndSample
    }
}

/// Whether this process exports traces.
#[inline]
pub fn is_enabled() -> bool {
    Tracer::get().is_some()
}

/// Starts exporting, if the settings or the `OTEL_*` variables name a collector. Call it once, before serving.
///
/// # Errors
/// If the settings name a collector, and the exporter cannot be set up. If only the variables name one, that is a
/// warning, because they may be meant for other programs.
pub fn start(config: &Config) -> Result<(), Error> {
    if let Some(endpoint) = &config.endpoint {
        return install(endpoint, config);
    }
    let installed = Endpoint::from_environment()
        .and_then(|endpoint| endpoint.map_or(Ok(()), |endpoint| install(&endpoint, config)));
    if let Err(error) = installed {
        tracing::warn!(%error, "not exporting traces");
    }
    Ok(())
}

fn install(endpoint: &Endpoint, config: &Config) -> Result<(), Error> {
    if variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        tracing::info!("not exporting traces, because OTEL_SDK_DISABLED is true");
        return Ok(());
    }
    if is_enabled() {
        return Err(Error("this process already exports traces".to_owned()));
    }
    let sampler: Box<dyn ShouldSample> = match config.sample_ratio {
        Some(ratio) => Box::new(Sampler::TraceIdRatioBased(ratio)),
        // This reads OTEL_TRACES_SAMPLER.
        None => opentelemetry_sdk::trace::Config::default().sampler,
    };
    let queue = Queue::start(endpoint, &config.resource())?;
    TRACER.get_or_init(|| Tracer { sampler, queue });
    tracing::info!(%endpoint, "exporting traces");
    Ok(())
}

/// Exports the spans that have ended. It blocks for at most 2 seconds, and later spans are dropped.
pub fn shutdown() {
    if let Some(tracer) = Tracer::get() {
        tracer.queue.close();
    }
}
