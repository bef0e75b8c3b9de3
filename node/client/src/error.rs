//! Call errors: the cluster refused the request, no server was reachable, or the deadline passed.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::fmt;
use std::time::Duration;

use sandkeeper_proto::v1;
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::{ErrorDetails, StatusExt};

/// The reason of a server that has no session with the agent.
pub(crate) const AGENT_NOT_CONNECTED: &str = "AGENT_NOT_CONNECTED";
/// The reason that this client reports for a server that ignored a field of the request.
pub(crate) const UPGRADE_REQUIRED: &str = "UPGRADE_REQUIRED";
/// Reasons that apply to one server only.
const ELSEWHERE: [&str; 4] = [AGENT_NOT_CONNECTED, "TOO_MANY_TUNNELS", "NODE_DISK_LOW", UPGRADE_REQUIRED];
/// Reasons of a server that has too many streams. Another server may have fewer.
const FULL: [&str; 2] = ["TOO_MANY_STREAMS", "TOO_MANY_WATCHERS"];

/// The prefix of the message for a server that did not respond.
const NO_RESPONSE: &str = "no response";

/// A refusal with a longer retry delay is returned to the caller instead of being retried.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Invalid client settings.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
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
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The cluster refused the request. Repeating it would give the same result.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// No server was reachable, or no reachable server could serve the request (for example, without a leader).
    #[error("no control node could serve the request{}", tried(.0))]
    Unreachable(Vec<ServerFailure>),
    /// The deadline passed. A mutation may still take effect; retry it with the same request ID.
    #[error("no response within {}{}{}", seconds(.deadline), named(.request_id.as_deref()), tried(.failures))]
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
    pub(crate) fn reason(&self) -> Option<&str> {
        self.refusal()?.reason.as_deref()
    }

    /// Adds the call's request ID to a deadline error.
    pub(crate) fn of_request(mut self, id: String) -> Self {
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
            details: info
                .map(|info| info.metadata.iter().map(|(key, value)| (key.clone(), value.clone())).collect())
                .unwrap_or_default(),
            violations: details.bad_request().map_or_else(Vec::new, |bad| {
                let one = |violation: &tonic_types::FieldViolation| FieldViolation {
                    field: violation.field.clone(),
                    description: violation.description.clone(),
                };
                bad.field_violations.iter().map(one).collect()
            }),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
        }
    }

    /// A refusal inside of a stream.
    pub(crate) fn of_stream(server: &str, wire: v1::CallRefusal) -> Self {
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
    /// Whether it said nothing at all.
    pub(crate) fn is_silence(&self) -> bool {
        self.kind == ServerFailureKind::TimedOut && self.message.starts_with(NO_RESPONSE)
    }
}

impl fmt::Display for ServerFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.server, self.message)
    }
}

/// The outcome of a failed attempt on one server.
pub(crate) enum Failure {
    /// A final refusal.
    Refused(ClientError),
    /// A refusal that applies only to this server. It is final unless another server does better.
    Elsewhere(ClientError),
    /// The server failed, possibly partway. Treated as [`Self::Elsewhere`] if the call can be retried.
    Faulty(ClientError),
    /// Another server, or a later attempt, may succeed.
    Transient {
        failure: ServerFailure,
        /// The retry delay that the server suggested.
        retry_after: Option<Duration>,
    },
}

impl Failure {
    pub(crate) fn timed_out(server: &str, after: Duration) -> Self {
        let message = format!("{NO_RESPONSE} within {}", seconds(&after));
        Self::transient(server, ServerFailureKind::TimedOut, message)
    }

    pub(crate) fn transient(server: &str, kind: ServerFailureKind, message: String) -> Self {
        Self::Transient {
            failure: ServerFailure { server: server.to_owned(), kind, message },
            retry_after: None,
        }
    }

    /// Classifies a status as a refusal or a transient failure.
    pub(crate) fn of(server: &str, status: &Status) -> Self {
        // Only local errors have a source. A status from a server has none.
        if let Some(source) = status.source() {
            if find::<ConnectError>(source).is_some() {
                return Self::transient(server, ServerFailureKind::NotConnected, deepest(source));
            }
            if find::<TimeoutExpired>(source).is_some() {
                return Self::transient(
                    server,
                    ServerFailureKind::TimedOut,
                    format!("{NO_RESPONSE} in time"),
                );
            }
            return Self::transient(server, ServerFailureKind::Unavailable, deepest(source));
        }
        let message = if status.message().is_empty() { code_name(status.code()) } else { status.message() };
        let reason = reason(status).unwrap_or_default();
        if ELSEWHERE.contains(&reason.as_str()) {
            return Self::Elsewhere(ClientError::refused(server, status));
        }
        match status.code() {
            // Ignore the retry delay: it is meant for clients with one server, and another server may respond at once.
            // Cancelled means that the server is stopping, because this client never cancels a call that it is waiting
            // for.
            Code::Unavailable | Code::Cancelled => {
                Self::transient(server, ServerFailureKind::Unavailable, message.to_owned())
            }
            // A fault of this server's disk, not a decision of the cluster.
            Code::Internal if reason == "FAULT" => Self::Faulty(ClientError::refused(server, status)),
            // The server enforced this client's deadline first.
            Code::DeadlineExceeded => {
                Self::transient(server, ServerFailureKind::TimedOut, message.to_owned())
            }
            Code::ResourceExhausted if FULL.contains(&reason.as_str()) => {
                Self::transient(server, ServerFailureKind::Unavailable, message.to_owned())
            }
            // A full queue suggests a short retry delay. A lack of capacity or disk space does not.
            Code::ResourceExhausted => {
                match status.get_details_retry_info().and_then(|info| info.retry_delay) {
                    Some(delay) if delay <= MAX_RETRY_DELAY => Self::Transient {
                        failure: ServerFailure {
                            server: server.to_owned(),
                            kind: ServerFailureKind::Unavailable,
                            message: message.to_owned(),
                        },
                        retry_after: Some(delay),
                    },
                    _ => Self::Refused(ClientError::refused(server, status)),
                }
            }
            _ => Self::Refused(ClientError::refused(server, status)),
        }
    }
}

/// Whether the request exceeded the size limit. Unlike other RESOURCE_EXHAUSTED errors, this one is permanent.
pub(crate) fn is_too_large(status: &Status) -> bool {
    reason(status).is_some_and(|reason| reason == "REQUEST_TOO_LARGE")
}

/// The status for a response which shows that the server ignored a field of the request.
pub(crate) fn upgrade_required(message: &str) -> Status {
    let details = ErrorDetails::with_error_info(UPGRADE_REQUIRED, "sandkeeper", HashMap::new());
    Status::with_error_details(Code::Unimplemented, message, details)
}

fn reason(status: &Status) -> Option<String> {
    status.get_details_error_info().map(|info| info.reason)
}

fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref::<E>() {
            return Some(found);
        }
        next = error.source();
    }
    None
}

/// The innermost error has the cause ("Connection refused"); the outer ones say only "transport error".
fn deepest(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

fn named(request_id: Option<&str>) -> String {
    request_id.map_or_else(String::new, |id| format!(" (request ID {id})"))
}

fn tried(failures: &[ServerFailure]) -> String {
    let mut text = String::new();
    for failure in failures {
        text += if text.is_empty() { "; tried:\n  " } else { "\n  " };
        text += &failure.to_string();
    }
    text
}

fn seconds(duration: &Duration) -> String {
    let seconds = duration.as_secs_f64();
    if seconds >= 1.0 { format!("{seconds:.1} s") } else { format!("{:.0} ms", seconds * 1000.0) }
}

fn code_name(code: Code) -> &'static str {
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
