//! The error type of this crate.

/// Why a process has no usable certificate. The message never contains a token or a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnrolmentError {
    /// The TLS directory cannot be read or written, or its contents are unsuitable.
    #[error("cannot use the TLS directory: {0}")]
    Directory(sandkeeper_pki::Error),
    /// The join token is malformed or cannot be read.
    #[error("cannot use the join token: {0}")]
    Token(String),
    /// The cluster has refused the join, and a retry would not help.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
}

// Not `#[from]`: as a source, the cause would be printed twice.
impl From<sandkeeper_pki::Error> for EnrolmentError {
    fn from(error: sandkeeper_pki::Error) -> Self {
        Self::Directory(error)
    }
}
