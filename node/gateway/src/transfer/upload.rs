//! From a request body to a file.

use std::io::Write as _;
use std::mem::take;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use bytes::{Buf as _, Bytes, BytesMut};
use flate2::write::MultiGzDecoder;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use sandkeeper_client::{FileBatch, FileWriter, Reason, v1};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use super::{STALL_TIMEOUT, sandbox_stalled};
use crate::error::ApiError;
use crate::request::auth::header;

/// How long the sandbox may take to install a file. It may have to copy the content.
const COMMIT_TIMEOUT: Duration = Duration::from_mins(10);
/// How long the rest of a failed upload is read.
const DISCARD_TIME: Duration = Duration::from_secs(2);
/// How long the start of a write waits for the end of a small file.
const GATHER_TIME: Duration = Duration::from_millis(50);
/// About how much is decompressed at once.
const CHUNK_BYTES: usize = 128 * 1024;

/// The decoded body of a request. If the body is incomplete, the last item is an error.
pub(crate) type Content = BoxStream<'static, Result<Bytes, ApiError>>;

/// Decodes a body according to its `Content-Encoding`.
pub(crate) fn content(headers: &HeaderMap, body: Body) -> Result<Content, ApiError> {
    let received = receive(body, header(headers, CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok()));
    let codings = headers.get_all(CONTENT_ENCODING).iter().map(|value| value.as_bytes().to_ascii_lowercase());
    match codings.collect::<Vec<_>>().join(&b',').as_slice() {
        b"" | b"identity" => Ok(received.boxed()),
        b"gzip" | b"x-gzip" => Ok(decompress(received).boxed()),
        _ => Err(ApiError::invalid("Content-Encoding", "must be gzip or identity")),
    }
}

/// The size of the [`content`], if the request states it.
pub(crate) fn declared_size(headers: &HeaderMap) -> Option<u64> {
    header(headers, CONTENT_LENGTH.as_str()).filter(|_| !headers.contains_key(CONTENT_ENCODING))?.parse().ok()
}

/// The beginning of a file.
pub(crate) enum Gathered {
    /// All of it, which may fit into a [`FileBatch`].
    Whole(Bytes),
    /// The rest is large, or slow to arrive.
    Part(Bytes),
}

/// Reads the content of a small file, which can then be sent with the start of its task.
pub(crate) async fn gather(
    content: &mut (impl Stream<Item = Result<Bytes, ApiError>> + Unpin),
) -> Result<Gathered, ApiError> {
    let deadline = Instant::now() + GATHER_TIME;
    let mut gathered = BytesMut::new();
    while gathered.len() <= FileBatch::MAX_BYTES / 2 {
        match timeout_at(deadline, content.next()).await {
            Ok(Some(chunk)) => gathered.extend_from_slice(&chunk?),
            Ok(None) => return Ok(Gathered::Whole(gathered.freeze())),
            Err(_) => break,
        }
    }
    Ok(Gathered::Part(gathered.freeze()))
}

/// Bounds the wait for a write whose content is sent.
pub(crate) async fn installed<T>(write: impl Future<Output = T>) -> Result<T, ApiError> {
    timeout(COMMIT_TIMEOUT, write).await.map_err(|_| sandbox_stalled())
}

/// Writes `first` and all of `content`, and then commits the file. After an error in `content`, the file is not replaced.
pub(crate) async fn upload(
    mut writer: FileWriter,
    first: Bytes,
    content: impl Stream<Item = Result<Bytes, ApiError>>,
) -> Result<v1::FileInfo, ApiError> {
    let mut content = pin!(futures::stream::iter([Ok(first)]).chain(content));
    while let Some(chunk) = content.next().await {
        timeout(STALL_TIMEOUT, writer.write(chunk?)).await.map_err(|_| sandbox_stalled())??;
    }
    let written = installed(writer.commit()).await??;
    Ok(written.file.unwrap_or_default())
}

/// Reads the rest of a failed upload for a short time. Many clients read no response until they have sent their body, and
/// would report a broken connection instead of the error.
pub(crate) async fn discard(content: impl Stream) {
    let _ = timeout(DISCARD_TIME, content.count()).await;
}

fn receive(body: Body, declared: Option<u64>) -> impl Stream<Item = Result<Bytes, ApiError>> {
    let stalled = |_| {
        let message = format!("no part of the request body arrived for {} s", STALL_TIMEOUT.as_secs());
        ApiError::new(Reason::UploadTimeout, message)
    };
    async_stream::try_stream! {
        let mut chunks = body.into_data_stream();
        let mut received = 0;
        while let Some(chunk) = timeout(STALL_TIMEOUT, chunks.next()).await.map_err(stalled)? {
            let chunk = chunk.map_err(|error| ApiError::invalid("body", format!("could not be read: {error}")))?;
            received += chunk.len() as u64;
            yield chunk;
        }
        // HTTP/2 can end a body early without an error.
        if declared.is_some_and(|declared| received < declared) {
            Err(ApiError::invalid("body", "is shorter than its Content-Length"))?;
        }
    }
}

fn decompress(
    compressed: impl Stream<Item = Result<Bytes, ApiError>>,
) -> impl Stream<Item = Result<Bytes, ApiError>> {
    let invalid = |error: std::io::Error| ApiError::invalid("body", format!("is not valid gzip: {error}"));
    async_stream::try_stream! {
        let mut compressed = pin!(compressed);
        let mut decoder = MultiGzDecoder::new(Vec::new());
        while let Some(chunk) = compressed.next().await {
            let mut chunk = chunk?;
            while !chunk.is_empty() {
                // One call expands at most the decoder's own buffer.
                match decoder.write(&chunk).map_err(invalid)? {
                    0 => Err(invalid(std::io::ErrorKind::InvalidData.into()))?,
                    count => chunk.advance(count),
                }
                if decoder.get_ref().len() >= CHUNK_BYTES {
                    yield Bytes::from(take(decoder.get_mut()));
                    yield_now().await;
                }
            }
        }
        yield Bytes::from(decoder.finish().map_err(invalid)?);
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::TryStreamExt as _;

    use super::*;

    async fn decoded(name: &'static str, value: &str, body: Body) -> Result<Vec<Bytes>, ApiError> {
        let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
        content(&headers, body)?.try_collect().await
    }

    #[tokio::test]
    async fn gzip_expands_in_bounded_chunks_and_must_be_complete() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&vec![7; 1 << 20]).unwrap();
        let member = encoder.finish().unwrap();
        let chunks = decoded("content-encoding", "GZIP", member.repeat(2).into()).await.unwrap();
        assert!(chunks.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES));
        assert!(chunks.concat() == vec![7; 2 << 20]);
        for length in [0, 5, member.len() / 2, member.len() - 1] {
            let error =
                decoded("content-encoding", "gzip", member[..length].to_vec().into()).await.unwrap_err();
            assert!(error.message.contains("not valid gzip"), "{length}: {error:?}");
        }
        let error = decoded("content-encoding", "br", member.into()).await.unwrap_err();
        assert_eq!(error.field.as_deref(), Some("Content-Encoding"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_or_stalled_body_is_an_error() {
        assert!(decoded("content-length", "5", "four".into()).await.unwrap_err().message.contains("shorter"));
        let stalled = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        assert_eq!(decoded("content-length", "5", stalled).await.unwrap_err().reason, Reason::UploadTimeout);
    }
}
