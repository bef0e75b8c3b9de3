//! The error of every HTTP route, and its JSON form.

use std::time::Duration;

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use sandkeeper_client::v1::ErrorCause;
use sandkeeper_client::{ClientError, Code, UploadError, text};
use serde::Serialize;

use crate::audit;

/// The longest name of a field in an error. A caller chooses the names of unknown fields and the keys of maps.
const MAX_FIELD_BYTES: usize = 200;

/// Why a request failed.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub status: StatusCode,
    /// Machine-readable, such as `NAME_TAKEN`.
    pub reason: String,
    /// Distinguishes errors with the same reason.
    pub cause: ErrorCause,
    /// Human-readable.
    pub message: String,
    /// The invalid field, parameter or header.
    pub field: Option<String>,
    pub retry_after: Option<Duration>,
    /// Repeating the request could repeat its effect. The response then has `Should-Retry: false`.
    pub final_attempt: bool,
    /// The gateway itself has denied access, so no control node has written an audit line.
    pub is_own_refusal: bool,
}

/// The body of every error response.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Error, examples(json!({
    "code": 400, "reason": "INVALID_ARGUMENT", "message": "ttl: must be positive", "field": "ttl"
}))))]
pub(crate) struct ErrorBody {
    /// The HTTP status code.
    code: u16,
    /// A stable name for the cause, such as `NAME_TAKEN`.
    reason: String,
    /// What failed, for people.
    message: String,
    /// The field, parameter or header that is invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, reason: &str, message: impl Into<String>) -> Self {
        let (reason, message) = (reason.to_owned(), text::error(&message.into()));
        let is_own_refusal = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        Self {
            status,
            reason,
            cause: ErrorCause::Unspecified,
            message,
            field: None,
            retry_after: None,
            final_attempt: false,
            is_own_refusal,
        }
    }

    /// An invalid field. `problem` continues its name, as in "must not be empty".
    pub(crate) fn invalid(field: &str, problem: impl std::fmt::Display) -> Self {
        let field = text::error_within(field, MAX_FIELD_BYTES);
        let error = Self::new(StatusCode::BAD_REQUEST, "INVALID_ARGUMENT", format!("{field}: {problem}"));
        Self { field: Some(field), ..error }
    }

    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "UNAUTHENTICATED", message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "NOT_FOUND", message)
    }

    /// A limit of the gateway is reached. `message` names it, and says how to raise it.
    pub(crate) fn limit(reason: &str, message: impl std::fmt::Display) -> Self {
        let error = Self::new(StatusCode::TOO_MANY_REQUESTS, reason, message.to_string());
        Self { retry_after: Some(Duration::from_secs(1)), ..error }
    }

    /// Tells clients not to repeat the request by themselves.
    pub(crate) fn without_retry(self) -> Self {
        Self { final_attempt: true, ..self }
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        let Some(refusal) = error.refusal() else {
            // The details name the control nodes, so they are hidden from the caller.
            tracing::warn!(%error, "a call to the cluster failed");
            let message = "the cluster did not respond in time; the request may still take effect";
            return match error {
                ClientError::Deadline { .. } => {
                    Self::new(StatusCode::GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED", message)
                }
                _ => Self::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "UNAVAILABLE",
                    "no control node could serve the request",
                ),
            };
        };
        let reason = refusal.reason.as_deref().unwrap_or_else(|| refusal.code_name());
        let status = match refusal.code {
            _ if reason == "REQUEST_TOO_LARGE" => StatusCode::PAYLOAD_TOO_LARGE,
            // The gateway's own TLS settings are wrong, not the caller's token.
            Code::Unauthenticated if reason.starts_with("TLS_") => StatusCode::BAD_GATEWAY,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            // The history has been compacted, or replaced by a restore.
            Code::OutOfRange => StatusCode::GONE,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::BAD_GATEWAY,
        };
        let error = Self {
            cause: refusal.error_cause(),
            retry_after: refusal.retry_after,
            is_own_refusal: false,
            ..Self::new(status, reason, &refusal.message)
        };
        let Some(first) = refusal.violations.first() else { return error };
        let problems = refusal.violations.iter();
        let problems = problems.map(|found| format!("{}: {}", http_field(&found.field), found.description));
        let message = text::error(&problems.collect::<Vec<_>>().join("; "));
        Self { message, ..Self::invalid(&http_field(&first.field), "") }
    }
}

impl From<UploadError> for ApiError {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Client(error) => error.into(),
            stalled => Self::new(StatusCode::REQUEST_TIMEOUT, "UPLOAD_TIMEOUT", stalled.to_string()),
        }
    }
}

/// The name that a field of a gRPC request has in an HTTP request, which nests fewer messages.
fn http_field(field: &str) -> String {
    const WRAPPERS: [&str; 11] = [
        "start.task.start.command.",
        "start.task.start.",
        "start.task.file.",
        "start.command.",
        "start.",
        "attach.",
        "signal.",
        "file.",
        "filter.",
        "ref.",
        "recipe.",
    ];
    match WRAPPERS.iter().find_map(|wrapper| field.strip_prefix(wrapper)).unwrap_or(field) {
        field @ ("pool_ref" | "spec.pool_ref" | "template_spec.pool_ref" | "sandbox.pool_ref") => {
            field.trim_end_matches("_ref").to_owned()
        }
        field => field.to_owned(),
    }
}

impl From<ApiError> for ErrorBody {
    fn from(ApiError { status, reason, message, field, .. }: ApiError) -> Self {
        Self { code: status.as_u16(), reason, message, field }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.is_own_refusal {
            audit::log_refusal(&self.reason, &self.message);
        }
        let Self { status, retry_after, final_attempt, .. } = self;
        let mut response = (status, axum::Json(ErrorBody::from(self))).into_response();
        let headers = response.headers_mut();
        if let Some(delay) = retry_after {
            headers.insert(RETRY_AFTER, (delay.as_secs_f64().ceil() as u64).into());
        }
        if final_attempt {
            headers.insert("should-retry", HeaderValue::from_static("false"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
