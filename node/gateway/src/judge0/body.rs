//! Reads the body of a request, which is a JSON object or a form.

use axum::extract::Request;
use sandkeeper_async::try_blocking;
use serde_json::{Map, Value};

use super::error::Error;
use crate::admission::Admission;
use crate::auth::header;
use crate::extract::{count_values, parse_json, read_body_within};

pub(super) const MAX_BYTES: usize = 16 << 20;
/// A parsed value takes many times the memory of its text.
const MAX_VALUES: usize = 2048;
const BYTES_PER_VALUE: usize = 256;

pub(super) async fn read(request: Request) -> Result<Map<String, Value>, Error> {
    let admission = Admission::of(request.extensions());
    let content_type = header(request.headers(), "content-type").unwrap_or_default();
    let is_form = content_type.starts_with("application/x-www-form-urlencoded");
    let advice = "split the batch, or send large tests as blobs to /sandbox/reserve";
    let bytes = read_body_within(request, MAX_BYTES, advice).await?;
    let parse = move || {
        // `curl -d` labels JSON as a form.
        let is_form = is_form && !bytes.trim_ascii_start().starts_with(b"{");
        let values = if is_form { bytes.split(|byte| *byte == b'&').count() } else { count_values(&bytes) };
        if values > MAX_VALUES {
            return Err(Error::bad_request(format!("the request body has more than {MAX_VALUES} values")));
        }
        admission.hold(bytes.len() + values * BYTES_PER_VALUE)?;
        if is_form {
            let pairs = url::form_urlencoded::parse(&bytes);
            return Ok(pairs.map(|(name, value)| (name.into_owned(), value.into())).collect());
        }
        Ok(parse_json(&bytes)?)
    };
    try_blocking(parse).await?
}
