//! The part of a download that a request asks for with `Range`.

use std::ops::Range;

use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, IF_RANGE, RANGE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use sandkeeper_client::FileReader;
use sandkeeper_client::Reason;

use super::download::{OPAQUE, Source, disposition, rest_of, stream};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::header;

/// Whether the request may ask for a part. Downloads have no validators, so `If-Range` never matches.
pub(crate) fn has_range(headers: &HeaderMap) -> bool {
    headers.contains_key(RANGE) && !headers.contains_key(IF_RANGE)
}

/// Parses a single range of bytes. HTTP lets a server ignore any other `Range`. An empty result is unsatisfiable.
pub(crate) fn requested_range(headers: &HeaderMap, size: u64) -> Option<Range<u64>> {
    Some(match header(headers, RANGE.as_str())?.strip_prefix("bytes=")?.split_once('-')? {
        ("", count) => size.saturating_sub(count.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    })
}

/// The response to a range outside a file of this size.
pub(crate) fn unsatisfiable(size: u64) -> Response {
    let message = format!("the range is outside the file, which has {size} bytes");
    let error = ApiError::with_status(StatusCode::RANGE_NOT_SATISFIABLE, Reason::RangeInvalid, message);
    ([(CONTENT_RANGE, format!("bytes */{size}"))], error).into_response()
}

/// Responds with a part of a file, at whose start `reader` begins. The part is never compressed.
pub(crate) fn download_part(gateway: &Gateway, reader: FileReader, part: Range<u64>) -> Response {
    // The file may have changed since the range was chosen.
    let size = reader.file().size_bytes;
    let start = part.start;
    let end = part.end.min(size);
    if start >= end {
        return unsatisfiable(size);
    }
    let headers = [
        disposition(&reader),
        (ACCEPT_RANGES, "bytes".to_owned()),
        (CONTENT_LENGTH, (end - start).to_string()),
        (CONTENT_RANGE, format!("bytes {start}-{}/{size}", end - 1)),
    ];
    let source =
        Source { first: Bytes::new(), rest: rest_of(reader), left: Some(end - start), encoder: None };
    (StatusCode::PARTIAL_CONTENT, OPAQUE, headers, stream(gateway, source)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_ranges() {
        test_fuzz::fuzz_text!("ranges", ["bytes=0-9", "bytes=5-", "bytes=-5"], |text: &str| {
            let Ok(value) = text.parse() else { return false };
            let headers = HeaderMap::from_iter([(RANGE, value)]);
            [0, 7, u64::MAX].into_iter().all(|size| {
                requested_range(&headers, size)
                    .inspect(|range| assert!(range.end <= size, "{text}"))
                    .is_some()
            })
        });
    }
}
