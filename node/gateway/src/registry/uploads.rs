//! Pushing blobs.
//!
//! Each chunk becomes a blob, and the upload's URL lists the chunks, so any gateway can continue. The list needs no
//! signature: it can name only blobs that the caller may read, and the result is verified. Most clients send one chunk,
//! which is the whole blob already.

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONTENT_RANGE, LOCATION, RANGE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::StreamExt as _;
use serde::Deserialize;
use uuid::Uuid;

use super::error::RegistryError;
use super::request::{Call, checked_digest};
use crate::request::auth::header;
use crate::transfer::{Content, content, declared_size, upload_blob};

/// Keeps the URL well below the limit of a request's head.
const MAX_CHUNKS: usize = 256;
/// The chunk size that clients are asked for. Smaller chunks are accepted too.
const SUGGESTED_CHUNK_BYTES: u64 = 32 << 20;
const UNKNOWN: &str = "BLOB_UPLOAD_UNKNOWN";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    digest: String,
    mount: String,
    /// The digests of the chunks so far, separated by dots.
    chunks: String,
    /// Their total size.
    size: u64,
}

struct Upload {
    id: Uuid,
    chunks: Vec<String>,
    size: u64,
}

impl Upload {
    fn from_call(call: &Call) -> Result<Self, RegistryError> {
        let Parameters { chunks, size, .. } = call.query()?;
        let chunks: Result<Vec<_>, _> = chunks.split_terminator('.').map(checked_digest).collect();
        match (call.reference.parse(), chunks) {
            (Ok(id), Ok(chunks)) if chunks.len() <= MAX_CHUNKS => Ok(Self { id, chunks, size }),
            _ => Err(RegistryError::unknown(UNKNOWN, "there is no such upload; use the last Location")),
        }
    }

    /// Rejects a chunk that does not begin where the previous one ended.
    fn check_position(&self, headers: &HeaderMap) -> Result<(), RegistryError> {
        let Some(range) = header(headers, CONTENT_RANGE.as_str()) else { return Ok(()) };
        if range.trim_start_matches("bytes ").starts_with(&format!("{}-", self.size)) {
            return Ok(());
        }
        let message = format!("the next chunk must begin at byte {}", self.size);
        Err(RegistryError::new(StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID", message))
    }

    fn respond(self, call: &Call, status: StatusCode) -> Response {
        let Self { id, chunks, size } = self;
        let location =
            format!("/v2/{}/blobs/uploads/{id}?size={size}&chunks={}", call.name, chunks.join("."));
        let position = [(LOCATION, location), (RANGE, format!("0-{}", size.saturating_sub(1)))];
        let advice = [("oci-chunk-min-length", SUGGESTED_CHUNK_BYTES)];
        (status, position, advice, [("docker-upload-uuid", id.to_string())]).into_response()
    }

    /// Stores the chunks, followed by `body`, as the blob that the query names.
    async fn complete(self, call: &Call, headers: &HeaderMap, body: Body) -> Result<Response, RegistryError> {
        let digest = checked_digest(&call.query::<Parameters>()?.digest)?;
        let last_size = if body.is_end_stream() { Some(0) } else { declared_size(headers) };
        if last_size == Some(0)
            && let [whole] = &self.chunks[..]
        {
            if *whole != digest {
                let message = format!("the content has the digest {whole}, not {digest}");
                return Err(RegistryError::invalid("DIGEST_INVALID", message));
            }
            let kept = call.keep(&digest).await?;
            kept.ok_or_else(|| RegistryError::unknown(UNKNOWN, "the upload has expired; push again"))?;
        } else {
            self.check_position(headers)?;
            call.admission.transfer()?;
            let start = call.upload(digest.clone(), last_size.map(|last| last.saturating_add(self.size)));
            let mut all = self.read(call)?.chain(content(headers, body)?).boxed();
            let stored = upload_blob(&call.client, start, &mut all).await;
            stored.map_err(|error| RegistryError::missing(UNKNOWN, error))?;
        }
        Ok(call.created("blobs", &digest))
    }

    fn read(&self, call: &Call) -> Result<Content, RegistryError> {
        let requests = self.chunks.iter().map(|chunk| call.download(chunk)).collect::<Result<Vec<_>, _>>()?;
        let client = call.client.clone();
        Ok(Box::pin(async_stream::try_stream! {
            for request in requests {
                let mut chunk = client.download_blob(request).await?;
                while let Some(data) = chunk.next().await? {
                    yield data;
                }
            }
        }))
    }
}

pub(super) async fn start(call: Call, headers: HeaderMap, body: Body) -> Result<Response, RegistryError> {
    let Parameters { digest, mount, .. } = call.query()?;
    // All repositories of a namespace have the same blobs, so the source of a mount does not matter.
    if !mount.is_empty() && call.keep(&mount).await?.is_some() {
        return Ok(call.created("blobs", &mount));
    }
    let upload = Upload { id: Uuid::new_v4(), chunks: Vec::new(), size: 0 };
    if digest.is_empty() {
        return Ok(upload.respond(&call, StatusCode::ACCEPTED));
    }
    upload.complete(&call, &headers, body).await
}

pub(super) async fn append(call: Call, headers: HeaderMap, body: Body) -> Result<Response, RegistryError> {
    let mut upload = Upload::from_call(&call)?;
    upload.check_position(&headers)?;
    if upload.chunks.len() == MAX_CHUNKS {
        let message = format!("an upload has at most {MAX_CHUNKS} chunks; send larger ones");
        return Err(RegistryError::invalid("BLOB_UPLOAD_INVALID", message));
    }
    call.admission.transfer()?;
    let start = call.upload(String::new(), declared_size(&headers));
    let chunk = upload_blob(&call.client, start, &mut content(&headers, body)?).await?;
    upload.size = upload.size.saturating_add(chunk.size_bytes);
    upload.chunks.push(chunk.digest);
    Ok(upload.respond(&call, StatusCode::ACCEPTED))
}

pub(super) async fn finish(call: Call, headers: HeaderMap, body: Body) -> Result<Response, RegistryError> {
    let upload = Upload::from_call(&call)?;
    upload.complete(&call, &headers, body).await
}

pub(super) async fn status(call: Call) -> Result<Response, RegistryError> {
    Ok(Upload::from_call(&call)?.respond(&call, StatusCode::NO_CONTENT))
}

/// The chunks expire like any unused blob.
pub(super) async fn cancel(call: Call) -> Result<StatusCode, RegistryError> {
    Upload::from_call(&call).map(|_| StatusCode::NO_CONTENT)
}
