//! From a file to a response body.

use std::io::{self, Write as _};
use std::mem::take;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LENGTH,
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName};
use axum::response::{AppendHeaders, IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{TryFutureExt as _, TryStreamExt as _};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sandkeeper_client::FileReader;
use sandkeeper_telemetry::trace::in_current_trace;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::upload::Content;
use super::{STALL_TIMEOUT, sandbox_stalled};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::header;

/// A smaller file is read whole before the response begins. Files in `/proc` and `/sys` do not report their true size.
const READ_AHEAD_BYTES: usize = 128 * 1024;
/// How many chunks wait for the client.
const QUEUED_CHUNKS: usize = 4;
const ESCAPED_IN_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
/// The kernel's limit for a name. The sandbox is not trusted to respect it.
const MAX_NAME_BYTES: usize = 255;
/// The headers of content that a browser must not render or keep.
pub(crate) const OPAQUE: [(HeaderName, &str); 4] = [
    (CONTENT_TYPE, "application/octet-stream"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"),
    (CACHE_CONTROL, "no-store"),
];

/// Responds with a file's content, which a browser never renders. `headers` are the request's. If the transfer fails,
/// the body is aborted, so that no client mistakes it for the whole file.
pub(crate) async fn download(
    gateway: &Gateway,
    headers: &HeaderMap,
    mut reader: FileReader,
) -> Result<Response, ApiError> {
    let mut first = Vec::new();
    let mut is_whole = false;
    while !is_whole && first.len() < READ_AHEAD_BYTES {
        match next(&mut reader).await? {
            Some(chunk) => first.extend_from_slice(&chunk),
            None => is_whole = true,
        }
    }
    let size = reader.file().size_bytes;
    let disposition = [disposition(&reader)];
    let length = if is_whole {
        Some(first.len() as u64)
    } else {
        // A size below what was read is not the file's true size.
        Some(size).filter(|size| *size >= first.len() as u64)
    };
    let encoder = asks_for_gzip(headers).then(|| GzEncoder::new(Vec::new(), Compression::fast()));
    let framing = match encoder {
        Some(_) => Some((CONTENT_ENCODING, "gzip".to_owned())),
        None => length.map(|length| (CONTENT_LENGTH, length.to_string())),
    };
    let body = if is_whole && encoder.is_none() {
        Body::from(first)
    } else {
        stream(gateway, Source { first: first.into(), rest: rest_of(reader), left: length, encoder })
    };
    Ok((OPAQUE, disposition, AppendHeaders(framing), body).into_response())
}

/// The header that makes a browser save the file under its name.
pub(super) fn disposition(reader: &FileReader) -> (HeaderName, String) {
    let name = &reader.file().name;
    let name = utf8_percent_encode(&name[..name.floor_char_boundary(MAX_NAME_BYTES)], ESCAPED_IN_NAMES);
    (CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}"))
}

/// The content that `reader` has not returned yet.
pub(super) fn rest_of(mut reader: FileReader) -> Content {
    Box::pin(async_stream::try_stream! {
        while let Some(chunk) = next(&mut reader).await? {
            yield chunk;
        }
    })
}

/// HTTP libraries list several codings by default. Compression is slower than a fast network, so it is used only for a
/// client that names gzip alone, as the option `gzip` of E2B's SDKs does.
fn asks_for_gzip(headers: &HeaderMap) -> bool {
    header(headers, ACCEPT_ENCODING.as_str()).is_some_and(|codings| codings.eq_ignore_ascii_case("gzip"))
}

async fn next(reader: &mut FileReader) -> Result<Option<Bytes>, ApiError> {
    Ok(timeout(STALL_TIMEOUT, reader.next()).await.map_err(|_| sandbox_stalled())??)
}

/// A task reads the source, because a body is not polled while its client is stalled, and could not release the source.
pub(super) fn stream(gateway: &Gateway, source: Source) -> Body {
    let (sender, mut receiver) = mpsc::channel(QUEUED_CHUNKS);
    gateway.tasks().spawn(in_current_trace(async move {
        let sent = tokio::select! {
            () = sender.closed() => Ok(()),
            sent = source.send_all(&sender) => sent,
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "a download failed");
        }
    }));
    Body::from_stream(async_stream::stream! {
        loop {
            match receiver.recv().await {
                Some(Some(chunk)) => yield Ok(chunk),
                Some(None) => break,
                None => {
                    yield Err(io::Error::other("the download failed"));
                    break;
                }
            }
        }
    })
}

pub(super) struct Source {
    /// What was read ahead.
    pub first: Bytes,
    pub rest: Content,
    /// How much is still to be sent, if that is known. A file that grows is sent up to its earlier size.
    pub left: Option<u64>,
    pub encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Source {
    /// Sends the chunks, and then `None` to confirm that they are complete.
    async fn send_all(mut self, sender: &mpsc::Sender<Option<Bytes>>) -> io::Result<()> {
        let send = |chunk| sender.send_timeout(chunk, STALL_TIMEOUT).map_err(io::Error::other);
        let mut read = Some(take(&mut self.first));
        while let Some(mut chunk) = read.take() {
            if let Some(left) = &mut self.left {
                chunk.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= chunk.len() as u64;
            }
            if let Some(encoder) = &mut self.encoder {
                encoder.write_all(&chunk)?;
                chunk = take(encoder.get_mut()).into();
            }
            send(Some(chunk)).await?;
            if self.left != Some(0) {
                read = self.rest.try_next().await.map_err(|error| io::Error::other(error.message))?;
            }
        }
        if self.left.is_some_and(|left| left > 0) {
            return Err(io::Error::other("the file has shrunk"));
        }
        if let Some(encoder) = self.encoder {
            send(Some(encoder.finish()?.into())).await?;
        }
        send(None).await
    }
}
