//! The errors of requests that exceed a limit.

use std::collections::HashMap;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The retry hint after an eviction.
const RETRY_EVICTED: Duration = Duration::from_secs(1);

/// RESOURCE_EXHAUSTED with a reason and a retry hint.
pub fn exhausted(reason: &str, message: impl Into<String>, retry_after: Duration) -> Status {
    let mut details = error_info(reason);
    details.set_retry_info(Some(retry_after));
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

pub(super) fn evicted() -> Status {
    let message = "this node has reached its fixed limit of unfinished or unread request data, and this call was the \
                   oldest of the namespace that holds the most; send less at once, or add control nodes";
    exhausted("UPLOAD_EVICTED", message, RETRY_EVICTED)
}

pub(super) fn timed_out(timeout: Duration) -> Status {
    let timeout = humantime::format_duration(timeout);
    let message = format!(
        "a request message did not arrive completely within {timeout}; check the network, or raise the node's \
         upload_timeout"
    );
    Status::with_error_details(Code::DeadlineExceeded, message, error_info("UPLOAD_TIMEOUT"))
}

fn error_info(reason: &str) -> ErrorDetails {
    ErrorDetails::with_error_info(reason, "sandkeeper", HashMap::new())
}
