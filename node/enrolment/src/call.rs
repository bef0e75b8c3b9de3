//! Calls to the certificate service, and how they fail.

use std::error::Error;
use std::time::Duration;
use std::{fmt, iter};

use sandkeeper_proto::v1::certificate_service_client::CertificateServiceClient;
use sandkeeper_transport::tls::{Dialer, TlsFailure};
use sandkeeper_transport::{Keepalive, endpoint};
use tonic::transport::Channel;
use tonic::{Code, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a node waits for a leader, so that the node's reason arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(4) };

/// A client with a connection of its own.
pub(crate) fn client(server: &str, dialer: &Dialer) -> Result<CertificateServiceClient<Channel>, Failure> {
    let endpoint = endpoint(server, KEEPALIVE);
    let endpoint = endpoint.map_err(|_| Failure::new(Cause::Unable, "the address is not HOST:PORT"))?;
    Ok(CertificateServiceClient::new(dialer.connect_lazy(&endpoint.timeout(CALL_TIMEOUT), CONNECT_TIMEOUT)))
}

/// Why an exchange with one control node has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    message: String,
}

/// The kinds of failure, from the least to the most informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// The node is unreachable or busy.
    Transient,
    /// This node cannot help, but another one may.
    Unable,
    /// The node and this process do not accept each other's certificates.
    Untrusted,
    /// The cluster has rejected the token, the certificate or the request.
    Rejected,
}

impl Failure {
    pub(crate) fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into() }
    }

    /// Adds the node's address to the message.
    pub(crate) fn at(self, server: &str) -> Self {
        Self { message: format!("{server}: {}", self.message), ..self }
    }

    /// The most informative failure of several nodes.
    pub(crate) fn most_informative(failures: Vec<Self>) -> Self {
        let found = failures.into_iter().max_by_key(|failure| failure.cause);
        found.unwrap_or_else(|| Self::new(Cause::Transient, "no address of a control node is known"))
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        match TlsFailure::find(&status) {
            Some(failure @ (TlsFailure::UntrustedCa | TlsFailure::CertificateRejected(_))) => {
                return Self::new(Cause::Untrusted, failure.to_string());
            }
            Some(failure) => return Self::new(Cause::Unable, failure.to_string()),
            None => {}
        }
        if let Some(root) = iter::successors(status.source(), |&error| error.source()).last() {
            return Self::new(Cause::Transient, root.to_string());
        }
        let cause = match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => Cause::Rejected,
            Code::FailedPrecondition | Code::Unimplemented => Cause::Unable,
            _ => Cause::Transient,
        };
        Self::new(cause, status.message())
    }
}

impl From<sandkeeper_pki::Error> for Failure {
    fn from(error: sandkeeper_pki::Error) -> Self {
        Self::new(Cause::Unable, error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
