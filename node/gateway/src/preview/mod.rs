//! Proxies HTTP and WebSocket to a port of a sandbox.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::host::Addressed;

#[allow(clippy::unused_async)]
pub(crate) async fn serve(_: Gateway, _: Addressed, _: Request) -> Response {
    ApiError::not_found("previews are not available").into_response()
}
