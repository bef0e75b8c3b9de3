//! Converts the errors of sockets to failures.

use std::io::{self, ErrorKind};

use nix::errno::Errno;
use sandkeeper_proto::v1::TunnelFailureKind;

use crate::message::Failure;

/// `what` reads like "listen on port 80".
pub(super) fn cannot(what: &str, error: &io::Error) -> Failure {
    let errno = error.raw_os_error().map(Errno::from_raw);
    let kind = match (error.kind(), errno) {
        (ErrorKind::AddrInUse, _) => TunnelFailureKind::AlreadyExists,
        (ErrorKind::NotFound, _) => TunnelFailureKind::NotFound,
        (ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem, _) => {
            TunnelFailureKind::PermissionDenied
        }
        (ErrorKind::ConnectionRefused | ErrorKind::TimedOut | ErrorKind::WouldBlock, _) => {
            TunnelFailureKind::ConnectionRefused
        }
        (_, Some(Errno::EMFILE | Errno::ENFILE)) => TunnelFailureKind::TooMany,
        _ => TunnelFailureKind::Invalid,
    };
    let why = errno.map_or_else(|| error.to_string(), |errno| errno.desc().to_lowercase());
    Failure::new(kind, format!("cannot {what}: {why}"))
}
