//! The Connect protocol with the JSON codec, and envd's errors.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use sandkeeper_client::{Class, ClientError, Reason, Retry};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::envelope::{self, Decoder};
use crate::admission::Admission;
use crate::error::ApiError;
use crate::request::auth::header;
use crate::request::extract::{parse_json, read_body};
use crate::transfer::UNBUFFERED;

/// The path prefixes of Connect calls.
const SERVICES: [&str; 2] = ["/process.Process/", "/filesystem.Filesystem/"];
const UNARY_TYPE: &str = "application/json";
const STREAM_TYPE: &str = "application/connect+json";
/// The SDKs ask for 50 s, which is exactly when HAProxy closes a silent stream.
const LONGEST_KEEPALIVE: Duration = Duration::from_secs(15);

/// Marks a response as an [`EnvdError`].
#[derive(Clone)]
struct ErrorBody(Value);

/// An error of an envd route. Its JSON has a Connect code, and its status is what the SDKs expect.
#[derive(Debug)]
pub(super) struct EnvdError(pub ApiError);

impl From<ApiError> for EnvdError {
    fn from(error: ApiError) -> Self {
        if matches!(error.reason, Reason::AgentLost | Reason::AgentNotConnected) {
            return Self(ApiError { status: StatusCode::SERVICE_UNAVAILABLE, ..error });
        }
        if !matches!(error.reason, Reason::SandboxNotFound | Reason::NotRunning) {
            return Self(error);
        }
        // The SDKs recognize a sandbox that is gone by this status and this message.
        let message = format!("the running sandbox was not found: {}", error.message);
        Self(ApiError { status: StatusCode::BAD_GATEWAY, message, ..error })
    }
}

impl From<ClientError> for EnvdError {
    fn from(error: ClientError) -> Self {
        ApiError::from(error).into()
    }
}

impl EnvdError {
    fn body(&self) -> Value {
        let code = match self.0.status.as_u16() {
            401 => "unauthenticated",
            403 => "permission_denied",
            404 => "not_found",
            409 if self.0.reason.class() == Class::AlreadyExists => "already_exists",
            409 => "failed_precondition",
            // The SDKs report this code as a rate limit, and frameworks retry that.
            429 if self.0.retry != Retry::Never => "resource_exhausted",
            400 | 413 | 429 => "invalid_argument",
            507 => "internal",
            500 if self.0.reason == Reason::DataLoss => "data_loss",
            415 | 501 => "unimplemented",
            502 | 503 => "unavailable",
            408 | 504 => "deadline_exceeded",
            _ => "unknown",
        };
        json!({ "code": code, "message": self.0.message })
    }
}

impl IntoResponse for EnvdError {
    fn into_response(self) -> Response {
        let body = self.body();
        let mut response = self.0.into_response().map(|_| Body::from(body.to_string()));
        response.extensions_mut().insert(ErrorBody(body));
        response
    }
}

/// The message of a unary call.
pub(super) struct Unary<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Unary<T> {
    type Rejection = EnvdError;

    async fn from_request(request: Request, _: &S) -> Result<Self, EnvdError> {
        Ok(Self(parse_json(&read_body(request).await?)?))
    }
}

/// The only message of a call whose response is a stream.
pub(super) struct Enveloped<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Enveloped<T> {
    type Rejection = EnvdError;

    async fn from_request(request: Request, _: &S) -> Result<Self, EnvdError> {
        let mut decoder = Decoder::default();
        decoder.push(&read_body(request).await?);
        match decoder.next_message()? {
            Some(message) if decoder.is_empty() => Ok(Self(parse_json(&message)?)),
            _ => Err(ApiError::invalid("body", "must be exactly one enveloped Connect message").into()),
        }
    }
}

/// The messages of a call whose request is a stream.
pub(super) struct Incoming {
    body: BodyDataStream,
    decoder: Decoder,
    admission: Admission,
    /// The most bytes that the decoder has held.
    peak: usize,
}

impl<S: Send + Sync> FromRequest<S> for Incoming {
    type Rejection = !;

    async fn from_request(request: Request, _: &S) -> Result<Self, !> {
        let admission = Admission::from_extensions(request.extensions());
        Ok(Self {
            body: request.into_body().into_data_stream(),
            decoder: Decoder::default(),
            admission,
            peak: 0,
        })
    }
}

impl Incoming {
    /// The next message, or `None` at the end of the request.
    pub(super) async fn message<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ApiError> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return parse_json(&message).map(Some);
            }
            match self.body.next().await {
                Some(Ok(bytes)) => {
                    let growth = (self.decoder.len() + bytes.len()).saturating_sub(self.peak);
                    self.admission.hold(growth)?;
                    self.peak += growth;
                    self.decoder.push(&bytes);
                }
                None if self.decoder.is_empty() => return Ok(None),
                _ => return Err(ApiError::invalid("body", "ends in the middle of a message")),
            }
        }
    }
}

/// The header `Connect-Timeout-Ms`. 0 counts as no timeout.
pub(super) struct Timeout(pub Option<Duration>);

impl<S: Send + Sync> FromRequestParts<S> for Timeout {
    type Rejection = EnvdError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, EnvdError> {
        Ok(Self(positive(&parts.headers, "Connect-Timeout-Ms")?.map(Duration::from_millis)))
    }
}

/// The header `Keepalive-Ping-Interval`: how long a stream may be silent.
pub(super) struct KeepAlive(pub Duration);

impl<S: Send + Sync> FromRequestParts<S> for KeepAlive {
    type Rejection = EnvdError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, EnvdError> {
        let seconds = positive(&parts.headers, "Keepalive-Ping-Interval")?;
        Ok(Self(seconds.map_or(LONGEST_KEEPALIVE, Duration::from_secs).min(LONGEST_KEEPALIVE)))
    }
}

/// The number in a header, unless it is absent or 0.
fn positive(headers: &HeaderMap, name: &str) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let number =
        value.to_str().ok().filter(|text| text.len() <= 10).and_then(|text| text.parse::<u64>().ok());
    let number =
        number.ok_or_else(|| ApiError::invalid(name, "must be a whole number of at most 10 digits"))?;
    Ok((number > 0).then_some(number))
}

/// A response that streams `messages`. It ends with their first error.
pub(super) fn stream<T: Serialize + Send>(
    messages: impl Stream<Item = Result<T, EnvdError>> + Send + 'static,
) -> Response {
    let frames = async_stream::stream! {
        let mut messages = std::pin::pin!(messages);
        let end = loop {
            match messages.next().await {
                Some(Ok(message)) => yield envelope::message(&message),
                Some(Err(error)) => break json!({ "error": error.body() }),
                None => break json!({}),
            }
        };
        yield envelope::end_of_stream(&end);
    };
    ([(CONTENT_TYPE, STREAM_TYPE), UNBUFFERED], Body::from_stream(frames.map(Ok::<_, !>))).into_response()
}

/// Rejects other codecs and compression. Also moves the error of a streaming call into an end-of-stream message, because
/// the JavaScript SDK ignores the body of such a call unless its status is 200.
pub(super) async fn enforce_protocol(request: Request, next: Next) -> Response {
    let is_call = SERVICES.iter().any(|service| request.uri().path().starts_with(service));
    if !is_call || request.method() != Method::POST {
        return next.run(request).await;
    }
    let is_stream = media_type(request.headers()).eq_ignore_ascii_case(STREAM_TYPE);
    let mut response = match check_encoding(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(error) => EnvdError(error).into_response(),
    };
    match response.extensions_mut().remove::<ErrorBody>() {
        Some(ErrorBody(error)) if is_stream => {
            ([(CONTENT_TYPE, STREAM_TYPE)], envelope::end_of_stream(&json!({ "error": error })))
                .into_response()
        }
        _ => response,
    }
}

pub(super) fn media_type(headers: &HeaderMap) -> &str {
    let value = header(headers, CONTENT_TYPE.as_str()).unwrap_or_default();
    value.split_once(';').map_or(value, |(media_type, _)| media_type).trim()
}

fn check_encoding(headers: &HeaderMap) -> Result<(), ApiError> {
    if ![UNARY_TYPE, STREAM_TYPE].iter().any(|known| media_type(headers).eq_ignore_ascii_case(known)) {
        let message = format!(
            "only the JSON codec is supported; send Content-Type {UNARY_TYPE}, or {STREAM_TYPE} for a stream"
        );
        return Err(ApiError::new(Reason::UnsupportedMediaType, message));
    }
    for name in ["Content-Encoding", "Connect-Content-Encoding"] {
        if headers.get(name).is_some_and(|encoding| encoding != "identity") {
            let message = format!("compressed messages are not supported; omit {name}, or send `identity`");
            return Err(ApiError::with_status(StatusCode::NOT_IMPLEMENTED, Reason::NotSupported, message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::middleware::from_fn;
    use axum::routing::post;
    use tower::ServiceExt;

    use super::*;

    async fn echo(Timeout(_): Timeout, Enveloped(message): Enveloped<Value>) -> Response {
        stream(futures::stream::iter([Ok(message), Err(ApiError::not_found("no more").into())]))
    }

    /// Returns the status and the body of the response.
    async fn call(headers: &[(&str, &str)], body: &'static [u8]) -> (u16, String) {
        let routes =
            Router::new().route("/process.Process/Echo", post(echo)).layer(from_fn(enforce_protocol));
        let request = Request::post("/process.Process/Echo");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let response = routes.oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), 1024).await.unwrap();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test]
    async fn every_error_of_a_stream_is_its_last_message() {
        const JSON: (&str, &str) = ("content-type", "application/connect+json; charset=utf-8");
        let (status, body) = call(&[JSON], b"\0\0\0\0\x02{}").await;
        let end = r#"{"error":{"code":"not_found","message":"no more"}}"#;
        assert_eq!((status, body), (200, format!("\0\0\0\0\x02{{}}\x02\0\0\0\x32{end}")));
        for (header, request, expected) in [
            (("connect-timeout-ms", "-1"), &b"\0\0\0\0\x02{}"[..], "Connect-Timeout-Ms: must be"),
            (("connect-content-encoding", "gzip"), b"", "unimplemented"),
            (("accept", "*/*"), b"\0\0\0\0\x02{}\0", "exactly one"),
            (("accept", "*/*"), b"\0\0\0\0\x03{}", "exactly one"),
        ] {
            let (status, body) = call(&[JSON, header], request).await;
            assert!(status == 200 && body.starts_with('\x02') && body.contains(expected), "{body}");
        }
        let (status, body) = call(&[("content-type", "application/connect+proto")], b"").await;
        assert!(status == 415 && body.contains("only the JSON codec"), "{body}");
    }
}
