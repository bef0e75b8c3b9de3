//! Every reason with which a server, a gateway or a client reports an error.
//!
//! A reason is declared once, with its released name, its class and whether a retry can help. Each interface derives
//! its status from those. The architecture test forbids the names as literals elsewhere.

mod table;

use std::fmt;

pub use table::Reason;

/// The class of a reason. The values are those of gRPC's status codes, whose documentation describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "gRPC defines them")]
#[non_exhaustive]
pub enum Class {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// Whether the same request can succeed when it is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// Only after the caller or an operator has changed something.
    Never,
    /// The cause may pass by itself.
    Later,
    /// The cause may apply to this control node alone, so another one can be asked at once.
    Elsewhere,
}

impl Reason {
    /// Whether the TLS settings of the client and the server do not match, so that no request was sent.
    pub fn is_tls_mismatch(self) -> bool {
        matches!(
            self,
            Self::TlsRequired
                | Self::TlsNotSupported
                | Self::TlsUntrustedCa
                | Self::TlsCertificateRejected
                | Self::TlsBadServerCertificate
        )
    }

    /// Whether it describes a file, process or user inside a sandbox, and neither the cluster's records nor the caller.
    pub fn is_inside_sandbox(self) -> bool {
        matches!(
            self,
            Self::NotFoundInSandbox | Self::ExistsInSandbox | Self::DeniedInSandbox | Self::NoSpaceInSandbox
        )
    }

    /// Whether a server has declined the request unread, because the caller has exceeded a rate or concurrency limit.
    pub fn is_throttling(self) -> bool {
        matches!(self, Self::RateLimited | Self::TooManyCalls)
    }

    /// Whether a server has too many streams. Streams last long, so waiting for that server is of little use.
    pub fn is_stream_limit(self) -> bool {
        matches!(self, Self::TooManyStreams | Self::TooManyWatchers | Self::TooManyTunnels)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
