//! Makes sure that one HTTP request creates its sandboxes at most once, and that none is left without an owner.
//!
//! Requests are never compared by content: twenty identical ones create twenty sandboxes. Each gets one request id,
//! under which the client retries through a change of the leader. The SDKs would retry under a new one, so the
//! response forbids that.

use std::pin::pin;

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use futures::future::join_all;
use sandkeeper_client::{Code, Reason, v1};
use sandkeeper_telemetry::trace::in_current_trace;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::sandbox;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;

/// Rejections after which it is certain that nothing was created, and that a later attempt may succeed.
const SAFE_TO_RETRY: [Reason; 5] =
    [Reason::NoCapacity, Reason::QueueFull, Reason::QuotaExceeded, Reason::RateLimited, Reason::TooManyCalls];

/// One HTTP request that creates sandboxes.
#[derive(Clone)]
pub(super) struct Creation {
    /// 24 hexadecimal digits.
    id: String,
    /// The id comes from an `Idempotency-Key`, so the client can safely repeat the request.
    pub repeatable: bool,
}

impl<S: Send + Sync> FromRequestParts<S> for Creation {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let key = parts.headers.get("idempotency-key");
        let hash = match key {
            Some(key) if (1..=255).contains(&key.len()) => digest(&SHA256, key.as_bytes()),
            Some(_) => return Err(ApiError::invalid("Idempotency-Key", "must have 1 to 255 characters")),
            None => digest(&SHA256, Uuid::new_v4().as_bytes()),
        };
        let id = hex::encode(&hash.as_ref()[..12]);
        Ok(Self { id, repeatable: key.is_some() })
    }
}

impl Creation {
    /// A name for a new sandbox, which also serves as its request id.
    pub(super) fn name(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.id)
    }

    /// Runs `work`, which creates the sandboxes with these names, to completion even if the client disconnects.
    ///
    /// If the client does not get their ids, and cannot ask again, the sandboxes are terminated.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        names: Vec<String>,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (mut respond, response) = oneshot::channel();
        let caller = caller.clone();
        let repeatable = self.repeatable;
        gateway.tasks().spawn(in_current_trace(async move {
            let discard_all = || join_all(names.iter().map(|name| discard(&caller, name.clone())));
            let mut work = pin!(work);
            let result = tokio::select! {
                result = &mut work => result,
                () = respond.closed(), if !repeatable => {
                    // This ends a slow start. A create that is not yet committed is discarded below.
                    discard_all().await;
                    work.await
                }
            };
            let failed = result.is_err();
            let disconnected = respond.send(result).is_err();
            if (failed || disconnected) && !repeatable {
                discard_all().await;
            }
        }));
        let result = response.await.unwrap_or_else(|_| Err(interrupted()));
        result.map_err(|error| {
            if repeatable || SAFE_TO_RETRY.contains(&error.reason) { error } else { error.without_retry() }
        })
    }
}

/// Terminates a sandbox that has no owner, if it exists.
pub(super) async fn discard(caller: &Caller, name: String) {
    let namespace = caller.namespace().to_owned();
    let target = v1::SandboxRef { namespace, name: name.clone(), ..Default::default() };
    if let Err(error) = sandbox::terminate(&caller.client, target).await
        && !matches!(error.code(), Some(Code::NotFound | Code::PermissionDenied))
    {
        tracing::warn!(name, %error, "cannot terminate a sandbox without an owner; it stays until it expires");
    }
}

/// Runs a multi-step change to completion, even if the client disconnects.
pub(super) async fn to_completion<T: Send + 'static>(
    gateway: &Gateway,
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    gateway.tasks().spawn(in_current_trace(work)).await.unwrap_or_else(|_| Err(interrupted()))
}

fn interrupted() -> ApiError {
    let message = "the request was interrupted; see the gateway's log";
    ApiError::new(Reason::Internal, message)
}
