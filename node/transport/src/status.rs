//! Converts between reasons and gRPC statuses.

use std::collections::HashMap;

use sandkeeper_reasons::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The domain of every `ErrorInfo`.
pub const DOMAIN: &str = "sandkeeper";

/// The status code of a reason.
pub fn code_of(reason: Reason) -> Code {
    Code::from_i32(reason.class() as i32)
}

/// A status with this reason, and no further details.
pub fn with_reason(reason: Reason, message: impl Into<String>) -> Status {
    with_details(reason, message, ErrorDetails::new(), HashMap::new())
}

/// A status with this reason. `metadata` goes into its `ErrorInfo`.
#[expect(clippy::implicit_hasher, reason = "tonic takes only the default hasher")]
pub fn with_details(
    reason: Reason,
    message: impl Into<String>,
    mut details: ErrorDetails,
    metadata: HashMap<String, String>,
) -> Status {
    details.set_error_info(reason.name(), DOMAIN, metadata);
    Status::with_error_details(code_of(reason), message, details)
}

/// The reason of a status, or [`Reason::Unknown`].
pub fn reason_of(status: &Status) -> Reason {
    status.get_details_error_info().map_or(Reason::Unknown, |info| Reason::from_name(&info.reason))
}
