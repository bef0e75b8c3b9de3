//! The Connect protocol with the JSON codec, and envd's errors.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use sandkeeper_client::ClientError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::extract::{MAX_BODY_BYTES, parse_json, read_body};

/// The flag of the last message of a stream.
const END_OF_STREAM: u8 = 2;

/// An error of an envd route. Its JSON has a Connect code, and its status is what the SDKs expect.
#[derive(Debug)]
pub(super) struct EnvdError(pub ApiError);

impl From<ApiError> for EnvdError {
    fn from(error: ApiError) -> Self {
        if !matches!(error.reason.as_str(), "SANDBOX_NOT_FOUND" | "NOT_RUNNING") {
            return Self(error);
        }
        // The SDKs recognize a sandbox that is gone by this status and these words.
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
            400 => "invalid_argument",
            401 => "unauthenticated",
            403 => "permission_denied",
            404 => "not_found",
            409 if self.0.reason.contains("EXISTS") => "already_exists",
            409 => "failed_precondition",
            413 | 429 | 507 => "resource_exhausted",
            501 => "unimplemented",
            502 | 503 => "unavailable",
            408 | 504 => "deadline_exceeded",
            _ => "unknown",
        };
        json!({ "code": code, "message": self.0.message })
    }
}

impl IntoResponse for EnvdError {
    fn into_response(self) -> Response {
        let body = Body::from(self.body().to_string());
        self.0.into_response().map(|_| body)
    }
}

/// The message of a unary call.
pub(super) struct Unary<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Unary<T> {
    type Rejection = EnvdError;

    async fn from_request(request: Request, _: &S) -> Result<Self, EnvdError> {
        Ok(Self(parse_json(&read_body(request.into_body(), MAX_BODY_BYTES).await?)?))
    }
}

/// The only message of a call whose response is a stream.
pub(super) struct Enveloped<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Enveloped<T> {
    type Rejection = EnvdError;

    async fn from_request(request: Request, _: &S) -> Result<Self, EnvdError> {
        let body = read_body(request.into_body(), MAX_BODY_BYTES).await?;
        match body.split_first_chunk() {
            Some((&[0, a, b, c, d], message))
                if u32::from_be_bytes([a, b, c, d]) as usize == message.len() =>
            {
                Ok(Self(parse_json(message)?))
            }
            _ => Err(ApiError::invalid("body", "must be one uncompressed Connect message").into()),
        }
    }
}

/// A response that streams `messages`. It ends with their first error.
pub(super) fn stream<T: Serialize + Send>(
    messages: impl Stream<Item = Result<T, EnvdError>> + Send + 'static,
) -> Response {
    let frames = async_stream::stream! {
        let mut messages = std::pin::pin!(messages);
        let end = loop {
            match messages.next().await {
                Some(Ok(message)) => yield envelope(0, &message),
                Some(Err(error)) => break json!({ "error": error.body() }),
                None => break json!({}),
            }
        };
        yield envelope(END_OF_STREAM, &end);
    };
    ([(CONTENT_TYPE, "application/connect+json")], Body::from_stream(frames.map(Ok::<_, Infallible>)))
        .into_response()
}

fn envelope(flags: u8, message: &impl Serialize) -> Bytes {
    let mut frame = vec![flags, 0, 0, 0, 0];
    serde_json::to_writer(&mut frame, message).expect("messages have only text keys");
    let length = (frame.len() - 5) as u32;
    frame[1..5].copy_from_slice(&length.to_be_bytes());
    frame.into()
}
