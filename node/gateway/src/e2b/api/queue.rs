//! Lets a create, a resume or a fork wait for capacity and quota.
//!
//! A request is first tried without waiting, so only those that must wait count towards the limit on waits. It is then
//! repeated with a queue timeout. The cluster keeps the queue, and undoes the request if its time passes.

use std::sync::OnceLock;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use sandkeeper_client::{Client, Reason, Retry, versions};
use sandkeeper_transport::shares::{Full, Permit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;

/// The SDKs give up on a request after 60 s, and the sandbox has to start too.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(50);

/// The right of one HTTP request to wait.
pub(super) struct Queue {
    admission: Admission,
    timeout: Duration,
    /// The handler cancels this when it is dropped.
    pub disconnected: CancellationToken,
}

impl FromRequestParts<Gateway> for Queue {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, !> {
        let timeout = gateway.config().e2b_queue_timeout.unwrap_or(DEFAULT_TIMEOUT);
        Ok(Self {
            admission: Admission::from_extensions(&parts.extensions),
            timeout,
            disconnected: CancellationToken::new(),
        })
    }
}

impl Queue {
    /// Calls `attempt` with a queue timeout of 0, and if necessary again with the gateway's. If the wait is in vain, the caller gets
    /// the first rejection.
    pub(super) async fn run<T, F: Future<Output = Result<T, ApiError>>>(
        self,
        client: Client,
        attempt: impl Fn(Option<prost_types::Duration>) -> F,
    ) -> Result<T, ApiError> {
        if self.timeout.is_zero() || !client.has_version(versions::QUEUE_TIMEOUTS).await? {
            return Box::pin(attempt(None)).await;
        }
        let rejection = match Box::pin(attempt(Some(prost_types::Duration::default()))).await {
            Err(error) if matches!(error.reason, Reason::NoCapacity | Reason::QuotaExceeded) => error,
            result => return result,
        };
        if self.disconnected.is_cancelled() || rejection.retry == Retry::Never {
            return Err(rejection);
        }
        match self.admission.queue() {
            Ok(_permit) => match Box::pin(attempt(self.timeout.try_into().ok())).await {
                Err(error) if error.reason == Reason::Terminated => Err(self.after_timeout(rejection)),
                result => result,
            },
            Err(full) => Err(ApiError {
                message: format!("{} (it cannot wait: {full})", rejection.message),
                ..rejection
            }),
        }
    }

    /// Lets several sandboxes of one request wait together. `None`: they must fail at once.
    pub(super) async fn share(self, client: &Client) -> Result<Option<SharedWait>, ApiError> {
        if self.timeout.is_zero() || !client.has_version(versions::QUEUE_TIMEOUTS).await? {
            return Ok(None);
        }
        let until = Instant::now() + self.timeout;
        Ok(Some(SharedWait { queue: self, until, permit: OnceLock::new() }))
    }

    /// The SDKs' retry would wait again, outlast their own timeout, and so hide the reason.
    fn after_timeout(&self, rejection: ApiError) -> ApiError {
        let note = format!("it has waited in vain; the gateway's `e2b_queue_timeout` is {:?}", self.timeout);
        ApiError { message: format!("{} ({note})", rejection.message), ..rejection }.without_retry()
    }
}

/// The wait of all sandboxes of one request, which counts as one.
pub(super) struct SharedWait {
    queue: Queue,
    until: Instant,
    permit: OnceLock<Result<Permit, Full>>,
}

impl SharedWait {
    /// Counts the request towards the limit on waits, once one of its sandboxes has to wait.
    pub(super) fn begin(&self) -> Result<(), ApiError> {
        let permit = self.permit.get_or_init(|| self.queue.admission.queue());
        let refuse = |full| {
            ApiError::new(Reason::NoCapacity, format!("there is no capacity (it cannot wait: {full})"))
        };
        permit.as_ref().map(drop).map_err(refuse)
    }

    /// The queue timeout for the next sandbox.
    pub(super) fn remaining(&self) -> Option<prost_types::Duration> {
        self.until.saturating_duration_since(Instant::now()).try_into().ok()
    }

    /// Reports a sandbox that the cluster has undone at that timeout as a lack of capacity.
    pub(super) fn explain(&self, error: ApiError) -> ApiError {
        if error.reason != Reason::Terminated {
            return error;
        }
        self.queue.after_timeout(ApiError::new(Reason::NoCapacity, error.message))
    }
}
