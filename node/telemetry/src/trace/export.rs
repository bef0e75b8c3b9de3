//! Queues finished spans, and sends them to the collector in batches on threads of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::http::Uri;
use opentelemetry_otlp::WithTonicConfig as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor as _,
};
use parking_lot::Mutex;
use sandkeeper_transport::Keepalive;
use tokio::runtime::{Builder, Handle, Runtime};

use super::config::{Endpoint, Error, exporter_variable, variable};

/// The default of `OTEL_BSP_MAX_QUEUE_SIZE`, and its maximum.
const QUEUED_SPANS: usize = 8_192;
const MAX_QUEUED_SPANS: usize = 1 << 20;
/// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`: the time for one batch, with its retries.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an exiting process waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// gRPC servers close a connection that is pinged more often.
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_mins(5), timeout: Duration::from_secs(5) };

/// The queue of finished spans.
pub(super) struct Queue {
    processor: BatchSpanProcessor,
    capacity: usize,
    counts: Arc<Counts>,
    /// Drives the connection, so that an export never runs on a thread that serves requests.
    _runtime: Runtime,
}

/// The SDK drops spans silently, so they are counted here.
#[derive(Debug, Default)]
struct Counts {
    queued: AtomicUsize,
    /// Since the last warning.
    lost: AtomicUsize,
}

impl Queue {
    /// Starts the threads. The connection is made by the first export.
    pub(super) fn start(endpoint: &Endpoint, resource: &Resource) -> Result<Self, Error> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("otlp").enable_all().build();
        let runtime = runtime.map_err(|error| Error(format!("cannot start a thread: {error}")))?;
        let exporter = match Exporter::new(endpoint, runtime.handle()) {
            Ok(exporter) => exporter,
            Err(error) => {
                // A plain drop would block, which panics in an async caller.
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let capacity = variable("OTEL_BSP_MAX_QUEUE_SIZE").and_then(|text| text.parse().ok());
        let capacity = capacity.unwrap_or(QUEUED_SPANS).clamp(1, MAX_QUEUED_SPANS);
        let counts = Arc::clone(&exporter.counts);
        let batches = BatchConfigBuilder::default().with_max_queue_size(capacity).build();
        let mut processor = BatchSpanProcessor::new(exporter, batches);
        processor.set_resource(resource);
        Ok(Self { processor, capacity, counts, _runtime: runtime })
    }

    /// Queues a span, or drops it if the queue is full. It never waits.
    pub(super) fn push(&self, span: SpanData) {
        let queued = self.counts.queued.fetch_add(1, Ordering::Relaxed);
        if queued < self.capacity {
            self.processor.on_end(span);
        } else {
            self.counts.queued.fetch_sub(1, Ordering::Relaxed);
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Exports the queued spans, and blocks for at most [`FLUSH_TIMEOUT`].
    pub(super) fn close(&self) {
        if let Err(OTelSdkError::Timeout(_)) = self.processor.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(
                "the last spans were lost: the trace collector did not accept them within {FLUSH_TIMEOUT:?}"
            );
        }
    }
}

/// The OTLP exporter, with a deadline and with warnings.
#[derive(Debug)]
struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    endpoint: Endpoint,
    runtime: Handle,
    timeout: Duration,
    counts: Arc<Counts>,
    warned: Mutex<Option<Instant>>,
}

impl Exporter {
    fn new(endpoint: &Endpoint, runtime: &Handle) -> Result<Self, Error> {
        let _entered = runtime.enter();
        let timeout = exporter_variable("TIMEOUT").and_then(|millis| millis.value.parse().ok());
        let timeout = timeout.filter(|millis| *millis > 0).map_or(EXPORT_TIMEOUT, Duration::from_millis);
        let origin = endpoint.to_string().parse::<Uri>().map_err(|error| Error(error.to_string()))?;
        let target = sandkeeper_transport::endpoint(&endpoint.address, KEEPALIVE);
        let target =
            target.map_err(|error| Error(error.to_string()))?.keep_alive_while_idle(false).origin(origin);
        let channel = endpoint.dialer()?.connect_lazy_direct(target, timeout);
        let otlp = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_channel(channel).build();
        Ok(Self {
            otlp: otlp.map_err(|error| Error(error.to_string()))?,
            endpoint: endpoint.clone(),
            runtime: runtime.clone(),
            timeout,
            counts: Arc::default(),
            warned: Mutex::new(None),
        })
    }

    fn warn_of_losses(&self, reason: &str) {
        let mut warned = self.warned.lock();
        if warned.is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
            return;
        }
        let spans = self.counts.lost.swap(0, Ordering::Relaxed);
        if spans > 0 {
            *warned = Some(Instant::now());
            let endpoint = &self.endpoint;
            tracing::warn!(%endpoint, spans, reason, "spans were lost; check the collector, or lower the sample ratio");
        }
    }
}

impl SpanExporter for Exporter {
    /// Blocks. Only the thread of the SDK's batch processor calls this, and it has no runtime.
    fn export(&self, batch: Vec<SpanData>) -> impl Future<Output = OTelSdkResult> + Send {
        let spans = batch.len();
        self.counts.queued.fetch_sub(spans, Ordering::Relaxed);
        let export = async { tokio::time::timeout(self.timeout, self.otlp.export(batch)).await };
        let result = self.runtime.block_on(export).unwrap_or(Err(OTelSdkError::Timeout(self.timeout)));
        match &result {
            Ok(()) => self.warn_of_losses("the queue was full, or an earlier export failed"),
            Err(error) => {
                self.counts.lost.fetch_add(spans, Ordering::Relaxed);
                self.warn_of_losses(&error.to_string());
            }
        }
        std::future::ready(result)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
