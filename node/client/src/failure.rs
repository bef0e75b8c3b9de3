//! Classifies a failed attempt: whether another attempt may succeed, and on which server.

use std::error::Error;
use std::iter;
use std::time::Duration;

use sandkeeper_proto::status::{reason_of, with_reason};
use sandkeeper_proto::{Reason, Retry};
use sandkeeper_transport::tls::{HandshakeTimeout, TlsFailure};
use tonic::{Code, ConnectError, Status, TimeoutExpired};
use tonic_types::StatusExt;

use crate::error::{ClientError, NO_RESPONSE, Refusal, ServerFailure, ServerFailureKind, code_name, seconds};

/// A refusal with a longer retry delay is returned to the caller instead of being retried.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The outcome of a failed attempt on one server.
pub(crate) enum Failure {
    /// A final refusal.
    Refused(ClientError),
    /// A refusal that applies only to this server. It is final unless another server does better.
    Elsewhere(ClientError),
    /// The server failed, possibly partway. Treated as [`Self::Elsewhere`] if the call can be retried.
    Faulty(ClientError),
    /// The TLS settings of the client and this server do not match, so the request was not processed.
    Tls(Box<Refusal>),
    /// A limit is reached, and the caller must wait this long.
    Throttled(ClientError, Duration),
    /// Another server, or a later attempt, may succeed.
    Transient(ServerFailure),
    /// Like [`Self::Transient`]. The request was not sent, but the server runs: it has accepted the connection.
    SlowHandshake(ServerFailure),
}

impl Failure {
    /// Whether the server may have received the request.
    pub(crate) fn reached_server(&self) -> bool {
        match self {
            Self::Tls(_) | Self::SlowHandshake(_) => false,
            Self::Transient(failure) => failure.kind != ServerFailureKind::NotConnected,
            Self::Refused(_) | Self::Elsewhere(_) | Self::Faulty(_) | Self::Throttled(..) => true,
        }
    }

    /// The error of a call that makes no further attempt.
    pub(crate) fn into_error(self) -> ClientError {
        match self {
            Self::Refused(error)
            | Self::Elsewhere(error)
            | Self::Faulty(error)
            | Self::Throttled(error, _) => error,
            Self::Tls(refusal) => ClientError::Refused(refusal),
            Self::Transient(failure) | Self::SlowHandshake(failure) => {
                ClientError::Unreachable(vec![failure])
            }
        }
    }

    pub(crate) fn timed_out(server: &str, after: Duration) -> Self {
        let message = format!("{NO_RESPONSE} within {}", seconds(&after));
        Self::transient(server, ServerFailureKind::TimedOut, message)
    }

    pub(crate) fn transient(server: &str, kind: ServerFailureKind, message: String) -> Self {
        Self::Transient(ServerFailure { server: server.to_owned(), kind, message })
    }

    /// Classifies a status as a refusal or a transient failure.
    pub(crate) fn from_status(server: &str, status: &Status) -> Self {
        if let Some(failure) = TlsFailure::find(status) {
            return Self::Tls(Box::new(tls_refusal(server, &failure)));
        }
        // Only local errors have a source. A status from a server has none.
        if let Some(source) = status.source() {
            if let Some(timeout) = find::<HandshakeTimeout>(source) {
                let kind = ServerFailureKind::NotConnected;
                return Self::SlowHandshake(ServerFailure {
                    server: server.to_owned(),
                    kind,
                    message: timeout.to_string(),
                });
            }
            if find::<ConnectError>(source).is_some() {
                return Self::transient(server, ServerFailureKind::NotConnected, root_cause(source));
            }
            if find::<TimeoutExpired>(source).is_some() {
                return Self::transient(
                    server,
                    ServerFailureKind::TimedOut,
                    format!("{NO_RESPONSE} in time"),
                );
            }
            return Self::transient(server, ServerFailureKind::Unavailable, root_cause(source));
        }
        let message = if status.message().is_empty() { code_name(status.code()) } else { status.message() };
        let reason = reason_of(status);
        // A fault of this server's disk is no decision of the cluster.
        if reason == Reason::Fault {
            return Self::Faulty(ClientError::refused(server, status));
        }
        if reason.retry() == Retry::Elsewhere {
            return Self::Elsewhere(ClientError::refused(server, status));
        }
        match status.code() {
            // Ignore the retry delay: it is meant for clients with one server, and another server may respond at once.
            // Cancelled means that the server is stopping, because this client never cancels a call that it is waiting
            // for.
            Code::Unavailable | Code::Cancelled => {
                Self::transient(server, ServerFailureKind::Unavailable, message.to_owned())
            }
            // The server enforced this client's deadline first.
            Code::DeadlineExceeded => {
                Self::transient(server, ServerFailureKind::TimedOut, message.to_owned())
            }
            // A full queue suggests a short retry delay. A lack of capacity or disk space does not.
            Code::ResourceExhausted => {
                match status.get_details_retry_info().and_then(|info| info.retry_delay) {
                    Some(delay) if delay <= MAX_RETRY_DELAY => {
                        Self::Throttled(ClientError::refused(server, status), delay)
                    }
                    _ => Self::Refused(ClientError::refused(server, status)),
                }
            }
            _ => Self::Refused(ClientError::refused(server, status)),
        }
    }
}

/// The error for a broken stream that cannot be resumed.
pub(crate) fn broken(server: &str, status: &Status) -> ClientError {
    Failure::from_status(server, status).into_error()
}

/// Whether a RESOURCE_EXHAUSTED error is permanent, or says when to retry.
pub(crate) fn is_limit(status: &Status) -> bool {
    let reason = reason_of(status);
    matches!(reason, Reason::RequestTooLarge | Reason::QuotaExceeded)
        || reason.is_throttling()
        || reason.is_stream_limit()
}

/// The status for a response which shows that the server ignored a field of the request.
pub(crate) fn upgrade_required(message: &str) -> Status {
    with_reason(Reason::UpgradeRequired, message)
}

fn tls_refusal(server: &str, failure: &TlsFailure) -> Refusal {
    let (reason, remedy) = match failure {
        TlsFailure::TlsRequired => (Reason::TlsRequired, "connect with the cluster's CA certificate"),
        TlsFailure::NoTls => {
            (Reason::TlsNotSupported, "give the server a certificate, or connect without TLS")
        }
        TlsFailure::UntrustedCa => (Reason::TlsUntrustedCa, "use the CA certificate of this cluster"),
        TlsFailure::CertificateRejected(_) => {
            (Reason::TlsCertificateRejected, "use another certificate, or a token")
        }
        _ => (Reason::TlsBadServerCertificate, "check the address and the server's certificate"),
    };
    let message = format!("cannot connect to {server}: {failure}; {remedy}");
    Refusal::new(server, &with_reason(reason, message))
}

fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    iter::successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
}

/// The innermost error has the cause ("Connection refused"); the outer ones say only "transport error".
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}
