//! The error type of this crate.

/// Why a process has no usable certificate. The message never contains a token or a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrolmentError {
    /// The TLS directory cannot be read or written, or its contents are unsuitable.
    #[error("cannot use the TLS directory: {0}")]
    Directory(#[from] sandkeeper_pki::Error),
    /// The join token is malformed or cannot be read.
    #[error("cannot use the join token: {0}")]
    Token(String),
    /// The cluster has refused the join, and a retry would not help.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
}
