//! Why a TLS connection has failed.

use std::error::Error;
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, InvalidMessage};
use tonic::Status;

/// The metadata key that marks a server's refusal of plain text.
pub(super) const TLS_REQUIRED_KEY: &str = "sandkeeper-tls-required";

/// A server has accepted a connection, but has not finished the handshake in time. It may only be busy.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HandshakeTimeout;

impl fmt::Display for HandshakeTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the TLS handshake timed out")
    }
}

impl Error for HandshakeTimeout {}

/// A failure that lasts until somebody changes a setting or a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsFailure {
    /// The server's certificate is not signed by a trusted CA.
    UntrustedCa,
    /// The server's certificate has another defect, which the text states.
    BadServerCertificate(String),
    /// The server responded in plain text.
    NoTls,
    /// The server refused plain text.
    TlsRequired,
    /// The server refused the client certificate, or its absence, for the reason in the text.
    CertificateRejected(&'static str),
}

impl TlsFailure {
    /// Finds a failure in an error or its sources. Pass a call's [`Status`], or a connection error.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        if let Some(failure) = error.downcast_ref::<Self>() {
            return Some(failure.clone());
        }
        if error
            .downcast_ref::<Status>()
            .is_some_and(|status| status.metadata().contains_key(TLS_REQUIRED_KEY))
        {
            return Some(Self::TlsRequired);
        }
        // The `source` of an `io::Error` skips the error that it wraps.
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Self::find(wrapped),
            None => Self::find(error.source()?),
        }
    }

    /// Classifies the error of a client's handshake.
    pub(super) fn of_handshake(error: &io::Error) -> Option<Self> {
        Some(match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::NoTls,
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => Self::UntrustedCa,
            error @ rustls::Error::InvalidCertificate(_) => Self::BadServerCertificate(explain(error)),
            rustls::Error::AlertReceived(alert) => Self::CertificateRejected(match alert {
                AlertDescription::CertificateRequired => "none was presented",
                AlertDescription::UnknownCA | AlertDescription::DecryptError => "it does not trust the CA",
                AlertDescription::CertificateExpired => "it has expired or is not valid yet",
                AlertDescription::AccessDenied => "it is revoked, or has the wrong role or cluster name",
                AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateUnknown => "it is not a valid client certificate",
                _ => return None,
            }),
            _ => return None,
        })
    }
}

/// Why a certificate was not accepted, as a clause about "it".
pub(super) fn explain(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(error) = error else { return error.to_string() };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "it is not signed by a trusted CA"
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "it has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "it is not valid yet; check the clock"
        }
        CertificateError::ApplicationVerificationFailure => {
            "it is revoked, or has the wrong role or cluster name"
        }
        other => return other.to_string(),
    }
    .to_owned()
}

impl fmt::Display for TlsFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UntrustedCa => f.write_str("the server's certificate is not signed by a trusted CA"),
            Self::BadServerCertificate(why) => write!(f, "the server's certificate is not acceptable: {why}"),
            Self::NoTls => f.write_str("the server does not use TLS"),
            Self::TlsRequired => f.write_str("the server requires TLS"),
            Self::CertificateRejected(why) => write!(f, "the server rejected the client certificate: {why}"),
        }
    }
}

impl Error for TlsFailure {}
