//! Converts the errors of file operations to failures.

use std::io::{self, ErrorKind};

use nix::errno::Errno;
use sandkeeper_proto::v1::{ErrorCause, TunnelFailureKind};

use crate::message::Failure;

/// The operation does not apply to this file.
pub(super) fn invalid(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, why)
}

/// The operation has reached a limit.
pub(super) fn too_many(why: String) -> io::Error {
    io::Error::new(ErrorKind::OutOfMemory, why)
}

/// `what` reads like "read /etc/hosts".
pub(super) fn cannot(what: &str, error: &io::Error) -> Failure {
    let errno = error.raw_os_error().map(Errno::from_raw);
    let kind = match (error.kind(), errno) {
        (ErrorKind::NotFound, _) => TunnelFailureKind::NotFound,
        (ErrorKind::AlreadyExists, _) => TunnelFailureKind::AlreadyExists,
        (ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem, _) => {
            TunnelFailureKind::PermissionDenied
        }
        (ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge, _) => {
            TunnelFailureKind::NoSpace
        }
        (ErrorKind::OutOfMemory, _) | (_, Some(Errno::EMFILE | Errno::ENFILE)) => TunnelFailureKind::TooMany,
        (ErrorKind::BrokenPipe | ErrorKind::ConnectionReset, _) | (_, Some(Errno::EIO)) => {
            TunnelFailureKind::Unspecified
        }
        _ => TunnelFailureKind::Invalid,
    };
    let why = errno.map_or_else(|| error.to_string(), |errno| errno.desc().to_lowercase());
    let cause = match error.kind() {
        ErrorKind::NotFound => ErrorCause::NoSuchFile,
        ErrorKind::NotADirectory => ErrorCause::NotADirectory,
        ErrorKind::IsADirectory => ErrorCause::IsADirectory,
        _ => ErrorCause::Unspecified,
    };
    Failure { cause, ..Failure::new(kind, format!("cannot {what}: {why}")) }
}
