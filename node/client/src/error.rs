//! Call errors: the cluster refused the request, no server was reachable, or the deadline passed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use sandkeeper_proto::legacy_reasons;
use sandkeeper_proto::{Reason, Retry, v1};
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The prefix of the message for a server that did not respond.
pub(crate) const NO_RESPONSE: &str = "no response";

/// Invalid client settings.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    /// The list of servers is empty.
    #[error("no control node address is set; give at least one as host:port")]
    NoServers,
    /// An address is not `host:port`.
    #[error("invalid control node address `{address}`: {reason}; expected host:port")]
    BadAddress {
        /// The address as given.
        address: String,
        /// Why it is invalid.
        reason: String,
    },
    /// The token is malformed. The error does not contain it.
    #[error("the token is empty, or contains a space or a character that is not ASCII")]
    BadToken,
    /// An argument of [`crate::Client::acting_for`] cannot be sent as metadata.
    #[error("the {field} to act for must be printable ASCII, and must not be empty")]
    BadActing {
        /// `namespace` or `actor`.
        field: &'static str,
    },
    /// A certificate or a key cannot be read or used.
    #[error("invalid TLS settings: {reason}")]
    BadTls {
        /// What is wrong, and with which file.
        reason: String,
    },
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The cluster refused the request. Repeating it would give the same result.
    ///
    /// If the TLS settings of the client and the servers do not match, the code is `UNAUTHENTICATED`, and the reason
    /// starts with `TLS_`.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// No server was reachable, or no reachable server could serve the request (for example, without a leader).
    #[error("no control node could serve the request{}", failures_suffix(.0))]
    Unreachable(Vec<ServerFailure>),
    /// The deadline passed. A mutation may still take effect; retry it with the same request ID.
    #[error("no response within {}{}{}", seconds(.deadline), request_id_suffix(.request_id.as_deref()), failures_suffix(.failures))]
    Deadline {
        /// The call's time limit.
        deadline: Duration,
        /// The last failure of each server that was tried.
        failures: Vec<ServerFailure>,
        /// The request ID of a unary mutation. The client generates one if the caller set none.
        request_id: Option<String>,
    },
    /// The client settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

impl ClientError {
    /// Returns the refusal, if this error is one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Whether a mutation may have taken effect, or may still do so, despite this error. Retry with the same request
    /// ID to find out.
    pub fn may_have_taken_effect(&self) -> bool {
        match self {
            Self::Deadline { .. } => true,
            Self::Unreachable(failures) => {
                failures.iter().any(|failure| failure.kind != ServerFailureKind::NotConnected)
            }
            Self::Refused(_) | Self::Config(_) => false,
        }
    }

    /// Returns the gRPC code, if this error is a refusal.
    pub fn code(&self) -> Option<Code> {
        self.refusal().map(|refusal| refusal.code)
    }

    /// The machine-readable reason, if this error is a refusal that has one.
    pub fn reason(&self) -> Option<&str> {
        self.refusal()?.reason.as_deref()
    }

    /// The reason as a type. It is [`Reason::Unknown`] unless this error is a refusal with a reason that this release knows.
    pub fn known_reason(&self) -> Reason {
        self.refusal().map_or(Reason::Unknown, Refusal::known_reason)
    }

    /// Whether this error is a refusal with this reason.
    pub fn is(&self, reason: Reason) -> bool {
        self.known_reason() == reason
    }

    /// Adds the call's request ID to a deadline error.
    pub(crate) fn with_request_id(mut self, id: String) -> Self {
        if let Self::Deadline { request_id, .. } = &mut self {
            *request_id = Some(id);
        }
        self
    }

    pub(crate) fn refused(server: &str, status: &Status) -> Self {
        Self::Refused(Box::new(Refusal::new(server, status)))
    }
}

/// A request field that was rejected (`google.rpc.BadRequest`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// The path of the field in the request.
    pub field: String,
    /// Why the field was rejected.
    pub description: String,
}

/// A request that the cluster refused, with the error details.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The server that responded.
    pub server: String,
    /// The gRPC code.
    pub code: Code,
    /// The human-readable message.
    pub message: String,
    /// The machine-readable reason from `google.rpc.ErrorInfo`, such as `NAME_TAKEN`.
    pub reason: Option<String>,
    /// The metadata from `google.rpc.ErrorInfo`.
    pub details: BTreeMap<String, String>,
    /// The fields that were rejected.
    pub violations: Vec<FieldViolation>,
    /// How long to wait before retrying, if the server suggested a delay.
    pub retry_after: Option<Duration>,
}

impl Refusal {
    pub(crate) fn new(server: &str, status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        Self {
            server: server.to_owned(),
            code: status.code(),
            message: status.message().to_owned(),
            reason: info.map(|info| info.reason.clone()),
            details: info.map_or_default(|info| {
                info.metadata.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
            }),
            violations: details.bad_request().map_or_else(Vec::new, |bad| {
                let convert = |violation: &tonic_types::FieldViolation| FieldViolation {
                    field: violation.field.clone(),
                    description: violation.description.clone(),
                };
                bad.field_violations.iter().map(convert).collect()
            }),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
        }
    }

    /// A refusal inside of a stream.
    pub(crate) fn from_stream(server: &str, wire: v1::CallRefusal) -> Self {
        let violation =
            |found: v1::FieldViolation| FieldViolation { field: found.field, description: found.description };
        Self {
            server: server.to_owned(),
            code: Code::from_i32(wire.code),
            message: wire.message,
            reason: Some(wire.reason).filter(|reason| !reason.is_empty()),
            details: wire.metadata,
            violations: wire.violations.into_iter().map(violation).collect(),
            retry_after: wire.retry_delay.and_then(|delay| delay.try_into().ok()),
        }
    }

    /// The reason as a type, or [`Reason::Unknown`].
    pub fn known_reason(&self) -> Reason {
        self.reason.as_deref().map_or(Reason::Unknown, Reason::from_name)
    }

    /// Whether a retry can help. Unlike [`Reason::retry`], it knows a request that exceeds every agent or the whole quota.
    pub fn retry(&self) -> Retry {
        match self.known_reason() {
            Reason::NoCapacity if self.never_fits() || self.missing_capability().is_some() => Retry::Never,
            Reason::QuotaExceeded if self.details.contains_key("permanent") => Retry::Never,
            // A proxy gives no reason.
            Reason::Unknown
                if matches!(
                    self.code,
                    Code::ResourceExhausted | Code::Unavailable | Code::DeadlineExceeded
                ) =>
            {
                Retry::Later
            }
            reason => reason.retry(),
        }
    }

    /// Whether no agent of the pool could run the sandbox even when empty.
    pub fn never_fits(&self) -> bool {
        let count = |name: &str| self.details.get(name).and_then(|count| count.parse::<u64>().ok());
        let unfit = ["too_small", "without_runtime", "without_labels", "without_network", "without_volumes"];
        let unfit: u64 = unfit.into_iter().filter_map(count).sum();
        unfit > 0 && count("agents") == Some(unfit)
    }

    /// What distinguishes it from other errors with its reason.
    pub fn error_cause(&self) -> v1::ErrorCause {
        match self.details.get("cause") {
            Some(name) => v1::ErrorCause::from_str_name(name).unwrap_or_default(),
            None => legacy_reasons::error_cause(self.reason.as_deref().unwrap_or_default(), &self.message),
        }
    }

    /// The capability that no agent has, if that is why there is no capacity.
    pub fn missing_capability(&self) -> Option<&str> {
        self.details.get("missing_capability").map(String::as_str).filter(|name| !name.is_empty())
    }

    /// The canonical name of the gRPC code, such as `ALREADY_EXISTS`.
    pub fn code_name(&self) -> &'static str {
        code_name(self.code)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = if self.message.is_empty() { "refused without a message" } else { &self.message };
        write!(f, "{message} ({}", self.code_name())?;
        if let Some(reason) = self.reason.as_ref().filter(|reason| *reason != self.code_name()) {
            write!(f, ", {reason}")?;
        }
        write!(f, ")")?;
        for violation in self.violations.iter().filter(|violation| !message.contains(&violation.description))
        {
            write!(f, "\n  {}: {}", violation.field, violation.description)?;
        }
        Ok(())
    }
}

/// How an attempt on one server failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerFailureKind {
    /// The connection could not be established, so the request was not sent.
    NotConnected,
    /// The connection broke, or the server reported that it is unavailable. The request may have taken effect.
    Unavailable,
    /// The server did not respond in time. The request may have taken effect.
    TimedOut,
}

/// A server that was tried, and why the attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerFailure {
    /// The server's address.
    pub server: String,
    /// How the attempt failed.
    pub kind: ServerFailureKind,
    /// The error message from the server or the connection.
    pub message: String,
}

impl ServerFailure {
    /// Whether the server sent no response at all.
    pub fn is_silence(&self) -> bool {
        self.kind == ServerFailureKind::TimedOut && self.message.starts_with(NO_RESPONSE)
    }
}

impl fmt::Display for ServerFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.server, self.message)
    }
}

fn request_id_suffix(request_id: Option<&str>) -> String {
    request_id.map_or_else(String::new, |id| format!(" (request ID {id})"))
}

fn failures_suffix(failures: &[ServerFailure]) -> String {
    let mut text = String::new();
    for failure in failures {
        text += if text.is_empty() { "; tried:\n  " } else { "\n  " };
        text += &failure.to_string();
    }
    text
}

pub(crate) fn seconds(duration: &Duration) -> String {
    let seconds = duration.as_secs_f64();
    if seconds >= 1.0 { format!("{seconds:.1} s") } else { format!("{:.0} ms", seconds * 1000.0) }
}

pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
