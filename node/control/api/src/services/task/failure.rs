//! The statuses of failed tunnels.

use sandkeeper_proto::v1::{ErrorCause, TunnelFailure, TunnelFailureKind as Kind};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::services::status::Problem;

/// The code and reason of each kind. A sandbox can choose the kind, so no reason here may also describe the cluster's
/// own records or the caller's credentials.
const STATUSES: [(Kind, Code, &str); 11] = [
    (Kind::NotRunning, Code::FailedPrecondition, "NOT_RUNNING"),
    (Kind::NotSupported, Code::FailedPrecondition, "NOT_SUPPORTED"),
    (Kind::ProgramNotFound, Code::FailedPrecondition, "PROGRAM_NOT_FOUND"),
    (Kind::CanNotStart, Code::FailedPrecondition, "CAN_NOT_START"),
    (Kind::TooMany, Code::ResourceExhausted, "TOO_MANY_TUNNELS"),
    (Kind::NotFound, Code::NotFound, "NOT_FOUND_IN_SANDBOX"),
    (Kind::AlreadyExists, Code::AlreadyExists, "EXISTS_IN_SANDBOX"),
    (Kind::PermissionDenied, Code::PermissionDenied, "DENIED_IN_SANDBOX"),
    (Kind::Invalid, Code::FailedPrecondition, "INVALID_OPERATION"),
    (Kind::NoSpace, Code::FailedPrecondition, "NO_SPACE_IN_SANDBOX"),
    (Kind::ConnectionRefused, Code::FailedPrecondition, "CONNECTION_REFUSED"),
];

/// The status for a failed tunnel. `broken` is the reason for a failure that may be transient.
pub(in crate::services) fn failed(failure: TunnelFailure, broken: &'static str) -> Status {
    let known = STATUSES.iter().find(|(kind, ..)| *kind == failure.kind());
    let (code, reason) = known.map_or((Code::Aborted, broken), |(_, code, reason)| (*code, *reason));
    let cause = failure.cause();
    Problem::new(code, reason, failure.reason).caused_by(cause).status()
}

/// The failure that another node has reported as `status`.
pub(in crate::services) fn failure_of(status: &Status) -> TunnelFailure {
    let info = status.get_details_error_info();
    let cause = info.as_ref().and_then(|info| ErrorCause::from_str_name(info.metadata.get("cause")?));
    let reported = info.map(|info| info.reason).unwrap_or_default();
    let known = STATUSES.iter().find(|(.., reason)| *reason == reported);
    let kind = known.map_or(Kind::Unspecified, |(kind, ..)| *kind);
    TunnelFailure {
        kind: kind.into(),
        reason: status.message().to_owned(),
        cause: cause.unwrap_or_default().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_survives_a_detour() {
        for kind in (0..).map_while(|number: i32| Kind::try_from(number).ok()) {
            let failure = TunnelFailure {
                kind: kind.into(),
                reason: "why".into(),
                cause: ErrorCause::NoSuchUser.into(),
            };
            assert_eq!(failure_of(&failed(failure.clone(), "EXEC_BROKEN")), failure);
        }
    }
}
