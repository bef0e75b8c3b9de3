//! The rates and concurrency that one principal may use on this node.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use sandkeeper_control_ingress::bounds::exhausted;
use sandkeeper_control_metrics::{Metrics, OneLabel};
use sandkeeper_control_settings::UserLimits;
use sandkeeper_proto::Reason;
use sandkeeper_proto::rpc::Limit;
use sandkeeper_statemachine::limits::MAX_BATCH_CREATES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tonic::{Request, Status};

use super::bucket::Bucket;

/// The shortest retry hint. The next token may be microseconds away, but other calls wait for it too.
const SHORTEST_RETRY: Duration = Duration::from_millis(100);
/// The retry hint at the limit of streams, which end rarely.
const RETRY_STREAMS: Duration = Duration::from_secs(1);
/// The most rejections of one principal that are delayed at a time. Further ones are sent at once.
const MAX_DELAYED_REJECTIONS: usize = 2_048;

/// A limit that a call has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exceeded {
    /// With the time until the next token.
    CreateRate(Duration),
    RequestRate(Duration),
    Concurrency,
    Streams,
}

/// A bound on concurrent calls.
pub(super) struct Slots(Arc<Semaphore>);

impl Slots {
    /// 0 is unlimited.
    pub(super) fn new(count: usize) -> Self {
        let count = if count == 0 { usize::MAX } else { count };
        Self(Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))))
    }

    pub(super) fn take(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }

    /// Every permit holds a reference.
    fn are_free(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

struct Lane {
    rate: Bucket,
    calls: Slots,
}

/// One principal's use of this node.
pub(super) struct Allowance {
    limits: UserLimits,
    creates: Lane,
    releases: Lane,
    others: Lane,
    streams: Slots,
    /// Counted apart from the streams, because a client opens them on its own.
    write_sessions: Slots,
    pub(super) delayed_rejections: Slots,
    metrics: Arc<Metrics>,
}

impl Allowance {
    pub(super) fn new(limits: UserLimits, metrics: Arc<Metrics>) -> Self {
        let lane = |rate| Lane { rate: Bucket::new(rate), calls: Slots::new(limits.concurrency as usize) };
        Self {
            limits,
            creates: lane(limits.create_rate),
            releases: lane(limits.request_rate),
            others: lane(limits.request_rate),
            streams: Slots::new(limits.streams as usize),
            write_sessions: Slots::new(limits.streams as usize),
            delayed_rejections: Slots::new(MAX_DELAYED_REJECTIONS),
            metrics,
        }
    }

    /// Admits a call. It counts as in progress until the permit is dropped.
    pub(super) fn admit(&self, limit: Limit) -> Result<OwnedSemaphorePermit, Exceeded> {
        let lane = match limit {
            Limit::Create | Limit::Batch => &self.creates,
            Limit::Release => &self.releases,
            _ => &self.others,
        };
        let permit = match limit {
            Limit::Stream => self.streams.take().ok_or(Exceeded::Streams),
            _ => lane.calls.take().ok_or(Exceeded::Concurrency),
        }?;
        match limit {
            Limit::Create => lane.rate.take(1).map_err(Exceeded::CreateRate),
            // The size of a batch is not known yet. Its handler pays through `CreateRate::take`.
            Limit::Batch => lane.rate.take(0).map_err(Exceeded::CreateRate),
            _ => lane.rate.take(1).map_err(Exceeded::RequestRate),
        }?;
        Ok(permit)
    }

    /// Like [`Self::admit`], for a session of multiplexed writes.
    pub(super) fn admit_write_session(&self) -> Result<OwnedSemaphorePermit, Exceeded> {
        let permit = self.write_sessions.take().ok_or(Exceeded::Streams)?;
        self.others.rate.take(1).map_err(Exceeded::RequestRate)?;
        Ok(permit)
    }

    /// Counts a rejection and returns its error.
    pub(super) fn reject(&self, exceeded: Exceeded) -> Status {
        let UserLimits { create_rate, request_rate, concurrency, streams, .. } = self.limits;
        let (setting, limit, unit, reason, retry) = match exceeded {
            Exceeded::CreateRate(wait) => {
                ("user_create_rate", create_rate, "creates per second", Reason::RateLimited, wait)
            }
            Exceeded::RequestRate(wait) => {
                ("user_request_rate", request_rate, "requests per second", Reason::RateLimited, wait)
            }
            Exceeded::Concurrency => {
                ("user_concurrency", concurrency, "concurrent calls", Reason::TooManyCalls, SHORTEST_RETRY)
            }
            Exceeded::Streams => {
                ("user_streams", streams, "open streams", Reason::TooManyStreams, RETRY_STREAMS)
            }
        };
        self.metrics.limited_calls.get_or_create(&OneLabel { name: "limit", value: setting }).inc();
        let message = format!(
            "you have reached your limit of {limit} {unit} on this node; try again later, or raise `{setting}` on the \
             control nodes"
        );
        exhausted(reason, message, retry.max(SHORTEST_RETRY))
    }

    /// Whether a new allowance would be the same.
    pub(super) fn is_unused(&self) -> bool {
        let lanes = [&self.creates, &self.releases, &self.others];
        self.streams.are_free()
            && self.write_sessions.are_free()
            && lanes.iter().all(|lane| lane.rate.is_full() && lane.calls.are_free())
    }
}

/// The caller's create rate, for handlers that create several sandboxes in one call.
#[derive(Clone, Default)]
pub(crate) struct CreateRate(pub(super) Option<Arc<Allowance>>);

impl CreateRate {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Counts a batch of `sandboxes`.
    ///
    /// # Errors
    /// `RATE_LIMITED` if the caller has no creates left.
    pub(crate) fn take(&self, sandboxes: usize) -> Result<(), Status> {
        let Some(allowance) = &self.0 else { return Ok(()) };
        // A larger batch is invalid, and must not lock its sender out for long.
        let tokens = sandboxes.clamp(1, MAX_BATCH_CREATES) as u32;
        allowance.creates.rate.take(tokens).map_err(|wait| allowance.reject(Exceeded::CreateRate(wait)))
    }

    /// Slows a create stream down to the rate. Its first message opens it, and is not delayed.
    pub(crate) fn pace<S>(self, creates: S) -> BoxStream<'static, S::Item>
    where
        S: Stream<Item: Send> + Send + 'static,
    {
        let Some(allowance) = self.0 else { return creates.boxed() };
        let paced = creates.enumerate().then(move |(index, create)| {
            let allowance = Arc::clone(&allowance);
            async move {
                while index > 0
                    && let Err(wait) = allowance.creates.rate.take(1)
                {
                    sleep(wait).await;
                }
                create
            }
        });
        paced.boxed()
    }
}
