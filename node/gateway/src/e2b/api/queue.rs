//! Lets a create or a resume wait for capacity and quota.
//!
//! A request is first tried without waiting, so only those that must wait count towards the limit on waits. It is then
//! repeated with a queue timeout. The cluster keeps the queue, and undoes the request if its time passes.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use sandkeeper_client::{Client, versions};
use tokio_util::sync::CancellationToken;

use super::sandbox::UNDONE;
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
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, Infallible> {
        let timeout = gateway.config().e2b_queue_timeout.unwrap_or(DEFAULT_TIMEOUT);
        Ok(Self {
            admission: Admission::of(&parts.extensions),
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
            Err(error) if matches!(error.reason.as_str(), "NO_CAPACITY" | "QUOTA_EXCEEDED") => error,
            result => return result,
        };
        if self.disconnected.is_cancelled() {
            return Err(rejection);
        }
        let note = match self.admission.queue() {
            Ok(_permit) => match Box::pin(attempt(self.timeout.try_into().ok())).await {
                Err(error) if error.reason == UNDONE => {
                    format!("it has waited in vain; the gateway's `e2b_queue_timeout` is {:?}", self.timeout)
                }
                result => return result,
            },
            Err(full) => format!("it cannot wait: {full}"),
        };
        Err(ApiError { message: format!("{} ({note})", rejection.message), ..rejection })
    }
}
