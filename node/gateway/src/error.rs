//! The error of every HTTP route, and its JSON form.

use std::time::Duration;

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use sandkeeper_client::v1::ErrorCause;
use sandkeeper_client::{ClientError, Code, Reason, Retry, UploadError};
use sandkeeper_redaction::text;
use sandkeeper_transport::status::code_of;
use serde::Serialize;

use crate::telemetry::audit;

/// The longest name of a field in an error. A caller chooses the names of unknown fields and the keys of maps.
const MAX_FIELD_BYTES: usize = 200;

/// Why a request failed.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub status: StatusCode,
    pub reason: Reason,
    /// The name of a reason that is newer than this gateway, or else that of the gRPC code of an error without a reason.
    pub unknown_reason: Option<Box<str>>,
    /// Whether the same request can succeed later.
    pub retry: Retry,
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

/// Marks a response whose error [is a permanent limit](ApiError::is_permanent_limit).
#[derive(Clone)]
pub(crate) struct PermanentLimit(pub ApiError);

/// The body of every error response.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Error, examples(json!({
    "code": 400, "reason": Reason::InvalidArgument.name(), "message": "ttl: must be positive", "field": "ttl"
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
    /// An error with the status of its reason.
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self::with_status(http_status(reason, code_of(reason)), reason, message)
    }

    /// For a protocol whose clients expect another status than that of the reason.
    pub(crate) fn with_status(status: StatusCode, reason: Reason, message: impl Into<String>) -> Self {
        let message = text::error(&message.into());
        let is_own_refusal = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        Self {
            status,
            reason,
            unknown_reason: None,
            retry: reason.retry(),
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
        let error = Self::new(Reason::InvalidArgument, format!("{field}: {problem}"));
        Self { field: Some(field), ..error }
    }

    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(Reason::Unauthenticated, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(Reason::NotFound, message)
    }

    /// A limit of the gateway is reached. `message` names it, and says how to raise it.
    pub(crate) fn limit(reason: Reason, message: impl std::fmt::Display) -> Self {
        let error = Self::with_status(StatusCode::TOO_MANY_REQUESTS, reason, message.to_string());
        Self { retry_after: Some(Duration::from_secs(1)), ..error }
    }

    /// Whether its status tells clients to try again later, although that cannot help.
    pub(crate) fn is_permanent_limit(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS && self.retry == Retry::Never
    }

    /// Begins the message with the words by which the clients of another protocol recognize the error.
    pub(crate) fn prefixed(self, words: impl std::fmt::Display) -> Self {
        Self { message: text::error(&format!("{words} ({})", self.message)), ..self }
    }

    /// Tells clients not to repeat the request by themselves.
    pub(crate) fn without_retry(self) -> Self {
        Self { final_attempt: true, ..self }
    }
}

/// The status for a reason. `code` is its gRPC code, which also covers a reason that this gateway does not know.
fn http_status(reason: Reason, code: Code) -> StatusCode {
    match reason {
        Reason::RequestTooLarge | Reason::TooManyEntries => StatusCode::PAYLOAD_TOO_LARGE,
        Reason::HeadersTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        Reason::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        Reason::UnsupportedMediaType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Reason::UploadTimeout => StatusCode::REQUEST_TIMEOUT,
        Reason::Internal | Reason::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        // The gateway's own TLS settings are wrong, not the caller's token.
        _ if reason.is_tls_mismatch() => StatusCode::BAD_GATEWAY,
        _ => match code {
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
        },
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        let Some(refusal) = error.refusal() else {
            // The details name the control nodes, so they are hidden from the caller.
            tracing::warn!(%error, "a call to the cluster failed");
            let message = "the cluster did not respond in time; the request may still take effect";
            return match error {
                ClientError::Deadline { .. } => Self::new(Reason::DeadlineExceeded, message),
                _ => Self::new(Reason::Unavailable, "no control node could serve the request"),
            };
        };
        let name = refusal.reason.as_deref().unwrap_or_else(|| refusal.code_name());
        let reason = refusal.known_reason();
        let status = http_status(reason, refusal.code);
        let error = Self {
            cause: refusal.error_cause(),
            retry_after: refusal.retry_after,
            is_own_refusal: false,
            unknown_reason: (reason == Reason::Unknown).then(|| name.into()),
            retry: refusal.retry(),
            ..Self::with_status(status, reason, &refusal.message)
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
            stalled => Self::new(Reason::UploadTimeout, stalled.to_string()),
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
    fn from(ApiError { status, reason, unknown_reason, message, field, .. }: ApiError) -> Self {
        let reason = unknown_reason.map_or_else(|| reason.to_string(), String::from);
        Self { code: status.as_u16(), reason, message, field }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.is_own_refusal {
            audit::log_refusal(self.unknown_reason.as_deref().unwrap_or(self.reason.name()), &self.message);
        }
        let Self { status, retry_after, final_attempt, .. } = self;
        let permanent = self.is_permanent_limit().then(|| PermanentLimit(self.clone()));
        let final_attempt = final_attempt || permanent.is_some();
        let mut response = (status, axum::Json(ErrorBody::from(self))).into_response();
        if let Some(permanent) = permanent {
            response.extensions_mut().insert(permanent);
        }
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
