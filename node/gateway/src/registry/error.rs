//! Errors in the form of the distribution API.

use axum::body::Body;
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{ClientError, Reason};
use serde_json::json;

use crate::error::ApiError;

pub(super) struct RegistryError {
    /// The specification's name for the cause.
    code: &'static str,
    cause: Box<ApiError>,
}

impl RegistryError {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        let cause = ApiError::with_status(status, Reason::Unknown, message);
        Self { code, cause: Box::new(ApiError { unknown_reason: Some(code.into()), ..cause }) }
    }

    pub(super) fn invalid(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub(super) fn unknown(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    /// Converts an error, with `code` if something was not found.
    pub(super) fn missing(code: &'static str, error: impl Into<ApiError>) -> Self {
        let error: ApiError = error.into();
        if error.status == StatusCode::NOT_FOUND { Self::unknown(code, error.message) } else { error.into() }
    }
}

impl From<ApiError> for RegistryError {
    fn from(mut cause: ApiError) -> Self {
        // Clients retry after 429, which does not help here.
        if cause.reason == Reason::QuotaExceeded {
            cause.status = StatusCode::FORBIDDEN;
        }
        let code = match (cause.status.as_u16(), cause.reason) {
            (_, Reason::BlobMismatch) => "DIGEST_INVALID",
            (_, Reason::BlobNotFound) => "BLOB_UNKNOWN",
            (_, Reason::ImageNotFound) => "MANIFEST_UNKNOWN",
            (401, _) => "UNAUTHORIZED",
            (403 | 409, _) => "DENIED",
            (408, _) => "BLOB_UPLOAD_INVALID",
            (413 | 416, _) => "SIZE_INVALID",
            (429, _) => "TOOMANYREQUESTS",
            (502.., _) => Reason::Unavailable.name(),
            _ => "UNSUPPORTED",
        };
        Self { code, cause: Box::new(cause) }
    }
}

impl From<ClientError> for RegistryError {
    fn from(error: ClientError) -> Self {
        ApiError::from(error).into()
    }
}

impl IntoResponse for RegistryError {
    fn into_response(self) -> Response {
        let Self { code, cause } = self;
        let body = json!({"errors": [{"code": code, "message": cause.message}]});
        let mut response = (*cause).into_response().map(|_| Body::from(body.to_string()));
        if let Some(challenge) = response.headers_mut().get_mut(WWW_AUTHENTICATE) {
            *challenge = HeaderValue::from_static("Basic realm=\"Sandkeeper\"");
        }
        response
    }
}
