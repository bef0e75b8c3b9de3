//! `create --require-fit`: sends a request without its wait first, because the refusal tells whether waiting can help.

use sandkeeper_client::{ClientError, v1};

use crate::error::{missing_capability, never_fits};

/// The same request, which fails instead of waiting for capacity.
pub fn without_wait(request: &v1::CreateSandboxRequest) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { wait_for_capacity: false, capacity_timeout: None, ..request.clone() }
}

/// Sends `at_once` if there is one. Sends `request` otherwise, or if `at_once` lacked only what may become free.
pub async fn send<R, T, F: Future<Output = Result<T, ClientError>>>(
    at_once: Option<R>,
    request: R,
    call: impl Fn(R) -> F,
) -> Result<T, ClientError> {
    if let Some(at_once) = at_once {
        match call(at_once).await {
            Err(error) if may_fit_later(&error) => {}
            result => return result,
        }
    }
    call(request).await
}

fn may_fit_later(error: &ClientError) -> bool {
    error.refusal().is_some_and(|refusal| match refusal.reason.as_deref() {
        Some("NO_CAPACITY") => !never_fits(refusal) && missing_capability(refusal).is_none(),
        // The server decides whether a request may wait for its quota. An earlier run may have used the ID to wait.
        Some("QUOTA_EXCEEDED" | "REQUEST_ID_REUSED") => true,
        _ => false,
    })
}
