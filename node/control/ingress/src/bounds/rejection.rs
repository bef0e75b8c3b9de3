//! The errors of requests that exceed a limit.

use std::collections::HashMap;
use std::time::Duration;

use sandkeeper_proto::Reason;
use sandkeeper_proto::status::{with_details, with_reason};
use tonic::Status;
use tonic_types::ErrorDetails;

/// The retry hint after an eviction.
const RETRY_EVICTED: Duration = Duration::from_secs(1);

/// RESOURCE_EXHAUSTED with a reason and a retry hint.
pub fn exhausted(reason: Reason, message: impl Into<String>, retry_after: Duration) -> Status {
    with_details(reason, message, ErrorDetails::with_retry_info(Some(retry_after)), HashMap::new())
}

pub(super) fn evicted() -> Status {
    let message = "this node has reached its fixed limit of unfinished or unread request data, and this call was the \
                   oldest of the namespace that holds the most; send less at once, or add control nodes";
    exhausted(Reason::UploadEvicted, message, RETRY_EVICTED)
}

pub(super) fn timed_out(timeout: Duration) -> Status {
    let timeout = humantime::format_duration(timeout);
    let message = format!(
        "a request message did not arrive completely within {timeout}; check the network, or raise the node's \
         upload_timeout"
    );
    with_reason(Reason::UploadTimeout, message)
}
