//! Replaces a new sandbox whose agent is lost before it runs. The caller has seen no ID yet, so it notices only the delay.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use sandkeeper_client::{Reason, v1};

use super::creation::discard;
use crate::error::ApiError;
use crate::request::auth::Caller;

/// Each loss takes about 10 s to detect, and the SDKs give up after 60 s.
const MAX_REPLACEMENTS: u32 = 3;

/// The replacements of one HTTP request. Clones share their count, because each needs a request id of its own.
#[derive(Clone)]
pub(super) struct Replacements {
    count: Arc<AtomicU32>,
    limit: u32,
}

impl Replacements {
    pub(super) fn new(is_allowed: bool) -> Self {
        Self { count: Arc::default(), limit: if is_allowed { MAX_REPLACEMENTS } else { 0 } }
    }

    /// Calls `start` until its sandbox is not lost.
    pub(super) async fn run<F: Future<Output = Result<v1::Sandbox, ApiError>>>(
        &self,
        caller: &Caller,
        request: v1::CreateSandboxRequest,
        start: impl Fn(v1::CreateSandboxRequest) -> F,
    ) -> Result<v1::Sandbox, ApiError> {
        loop {
            let count = self.count.load(Ordering::Relaxed);
            let request_id = match count {
                0 => request.request_id.clone(),
                _ => format!("{}-{count}", request.request_id),
            };
            match start(v1::CreateSandboxRequest { request_id, ..request.clone() }).await {
                Err(error) if error.reason == Reason::AgentLost && count < self.limit => {
                    tracing::info!(name = request.name, "replacing a new sandbox whose agent is lost");
                    // This frees its name at once.
                    discard(caller, request.name.clone()).await;
                    self.count.store(count + 1, Ordering::Relaxed);
                }
                result => return result,
            }
        }
    }
}
