//! Pulling blobs.

use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH};
use axum::response::{IntoResponse, Response};

use super::error::RegistryError;
use super::request::{CONTENT_DIGEST, Call};
use crate::gateway::Gateway;
use crate::transfer::{OPAQUE, download_blob};

pub(super) async fn get(
    State(gateway): State<Gateway>,
    call: Call,
    headers: HeaderMap,
) -> Result<Response, RegistryError> {
    call.admission.transfer()?;
    let response = download_blob(&gateway, &headers, &call.client, call.download(&call.reference)?).await?;
    Ok(([(CONTENT_DIGEST, call.reference)], response).into_response())
}

/// Does not find the blobs of shared images, because a push needs its own copy of them.
pub(super) async fn head(call: Call) -> Result<Response, RegistryError> {
    let found = call.keep(&call.reference).await?;
    let blob = found.ok_or_else(|| RegistryError::unknown("BLOB_UNKNOWN", "there is no such blob"))?;
    let digest = [(CONTENT_DIGEST, blob.digest)];
    let length = [(CONTENT_LENGTH, blob.size_bytes)];
    Ok((OPAQUE, digest, length, [(ACCEPT_RANGES, "bytes")]).into_response())
}
