//! Between HTTP bodies and blobs.

use std::io;
use std::ops::Range;

use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use sandkeeper_client::{Client, Reason, UploadError, v1};

use super::download::{OPAQUE, Source, stream};
use super::range::requested_range;
use super::upload::{Content, discard};
use crate::error::ApiError;
use crate::gateway::Gateway;

/// Whether the text is `sha256:` and 64 hexadecimal digits in lower case.
pub(crate) fn is_blob_digest(text: &str) -> bool {
    let digits = text.strip_prefix("sha256:").unwrap_or_default();
    digits.len() == 64 && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Stores all of `content` as a blob. After an error, it stores nothing and discards the rest.
pub(crate) async fn upload_blob(
    client: &Client,
    start: v1::UploadBlobStart,
    content: &mut Content,
) -> Result<v1::Blob, ApiError> {
    // The client takes a stream of I/O errors, so the error for the caller is kept here.
    let mut cause = None;
    let data = content.by_ref().map_err(|error| {
        let message = error.message.clone();
        cause = Some(error);
        io::Error::other(message)
    });
    let uploaded = client.upload_blob(start, data.boxed()).await;
    if matches!(uploaded, Err(UploadError::Client(_))) {
        discard(content).await;
    }
    uploaded.map_err(|error| cause.unwrap_or_else(|| error.into()))
}

/// Responds with a blob, or with the part that the request's `Range` names. A failed transfer aborts the body.
pub(crate) async fn download_blob(
    gateway: &Gateway,
    headers: &HeaderMap,
    client: &Client,
    request: v1::DownloadBlobRequest,
) -> Result<Response, ApiError> {
    let mut blob = client.download_blob(request.clone()).await?;
    let size = blob.size();
    let range = requested_range(headers, size);
    let Range { start, end } = range.clone().unwrap_or(0..size);
    if range.is_some() && start >= end {
        let message = format!("the range is outside the blob, which has {size} bytes");
        return Err(ApiError::with_status(StatusCode::RANGE_NOT_SATISFIABLE, Reason::RangeInvalid, message));
    }
    if start > 0 {
        drop(blob);
        blob = client.download_blob(v1::DownloadBlobRequest { offset: start, ..request }).await?;
    }
    let rest = blob.into_stream().map_err(ApiError::from).boxed();
    let body = stream(gateway, Source { first: Bytes::new(), rest, left: Some(end - start), encoder: None });
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let part = range.map(|_| (CONTENT_RANGE, format!("bytes {start}-{}/{size}", end - 1)));
    let length = [(CONTENT_LENGTH, end - start)];
    let ranges = [(ACCEPT_RANGES, "bytes")];
    Ok((status, OPAQUE, length, ranges, AppendHeaders(part), body).into_response())
}
