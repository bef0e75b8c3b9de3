//! The error for a request message that exceeds [`MAX_MESSAGE_BYTES`].
//!
//! tonic reports it as OUT_OF_RANGE. gRPC specifies RESOURCE_EXHAUSTED, and OUT_OF_RANGE tells a watcher that its
//! revision is unavailable.

use axum::http::Response;
use sandkeeper_control_ingress::bounds::LIMIT_KEY;
use sandkeeper_proto::{MAX_MESSAGE_BYTES, Reason};
use tonic::body::Body;
use tonic::{Code, Status};

use super::status::Problem;

/// The API's error, if `status` is tonic's error for an oversized message.
fn translate(status: &Status) -> Option<Status> {
    // The API's own OUT_OF_RANGE errors all have details.
    let is_oversized = status.code() == Code::OutOfRange && status.details().is_empty();
    let limit = status.metadata().get(LIMIT_KEY).and_then(|limit| limit.to_str().ok()?.parse().ok());
    is_oversized.then(|| too_large(limit.unwrap_or(MAX_MESSAGE_BYTES)))
}

/// The error for a message of more than `limit` bytes.
pub(super) fn too_large(limit: usize) -> Status {
    let text = format!(
        "the request is too large: a message may have at most {limit} bytes; send less in each message"
    );
    Problem::new(Reason::RequestTooLarge, text).with("limit_bytes", &limit).status()
}

/// The API's error, if a request stream failed with `status` because a message was oversized, stalled or evicted.
pub(super) fn exceeded_limit(status: &Status) -> Option<Status> {
    // Errors of the connection and of the decoder have no details.
    if status.details().is_empty() { translate(status) } else { Some(status.clone()) }
}

/// Translates the error of a call that failed before its response began. A handler that reads messages after that
/// point calls [`exceeded_limit`] itself.
pub(super) fn translate_response(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()).as_ref().and_then(translate) {
        Some(status) => status.into_http(),
        None => response,
    }
}
