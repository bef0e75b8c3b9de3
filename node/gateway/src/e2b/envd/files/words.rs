//! envd's words for the errors of file calls. The SDKs have no types for most of these errors, so frameworks match the words.

use sandkeeper_client::v1::ErrorCause;

use crate::e2b::envd::connect::EnvdError;

/// A call whose errors envd words in its own way.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Read,
    Write,
    Stat,
    List,
    MakeDirectory,
    Move,
    Watch,
}

impl Operation {
    /// Begins the message of an error about `path` as envd does.
    pub(super) fn reword(self, path: &str, EnvdError(error): EnvdError) -> EnvdError {
        let words = match (self, error.cause) {
            (Self::Read, ErrorCause::NoSuchFile) => format!("path '{path}' does not exist"),
            (Self::Read, ErrorCause::IsADirectory) => format!("path '{path}' is a directory"),
            (Self::Write, ErrorCause::IsADirectory) => "path is a directory".to_owned(),
            (Self::Write | Self::MakeDirectory | Self::Move, ErrorCause::NotADirectory) => {
                "path is a file".to_owned()
            }
            (Self::Stat, ErrorCause::NoSuchFile) => "file not found".to_owned(),
            (Self::List, ErrorCause::NoSuchFile) => "path not found".to_owned(),
            (Self::List, ErrorCause::NotADirectory) => format!("path is not a directory: {path}"),
            (Self::Move, ErrorCause::NoSuchFile) => "source file not found".to_owned(),
            (Self::Watch, ErrorCause::NoSuchFile) => format!("path {path} not found"),
            (Self::Watch, ErrorCause::NotADirectory) => format!("path {path} not a directory"),
            _ => return EnvdError(error),
        };
        EnvdError(error.prefixed(words))
    }
}
