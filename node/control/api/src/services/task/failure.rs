//! The statuses of failed tunnels.

use sandkeeper_proto::Reason;
use sandkeeper_proto::v1::{ErrorCause, TunnelFailure, TunnelFailureKind as Kind};
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::services::status::Problem;

/// The reason of each kind. A sandbox can choose the kind, so no reason here may also describe the cluster's
/// own records or the caller's credentials.
const STATUSES: [(Kind, Reason); 11] = [
    (Kind::NotRunning, Reason::NotRunning),
    (Kind::NotSupported, Reason::NotSupported),
    (Kind::ProgramNotFound, Reason::ProgramNotFound),
    (Kind::CanNotStart, Reason::CanNotStart),
    (Kind::TooMany, Reason::TooManyTunnels),
    (Kind::NotFound, Reason::NotFoundInSandbox),
    (Kind::AlreadyExists, Reason::ExistsInSandbox),
    (Kind::PermissionDenied, Reason::DeniedInSandbox),
    (Kind::Invalid, Reason::InvalidOperation),
    (Kind::NoSpace, Reason::NoSpaceInSandbox),
    (Kind::ConnectionRefused, Reason::ConnectionRefused),
];

/// The status for a failed tunnel. `broken` is the reason for a failure that may be transient.
pub(in crate::services) fn failed(failure: TunnelFailure, broken: Reason) -> Status {
    let known = STATUSES.iter().find(|(kind, ..)| *kind == failure.kind());
    let reason = known.map_or(broken, |(_, reason)| *reason);
    let cause = failure.cause();
    Problem::new(reason, failure.reason).caused_by(cause).status()
}

/// The failure that another node has reported as `status`.
pub(in crate::services) fn failure_of(status: &Status) -> TunnelFailure {
    let info = status.get_details_error_info();
    let cause = info.as_ref().and_then(|info| ErrorCause::from_str_name(info.metadata.get("cause")?));
    let reported = info.map_or(Reason::Unknown, |info| Reason::from_name(&info.reason));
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
            assert_eq!(failure_of(&failed(failure.clone(), Reason::ExecBroken)), failure);
        }
    }
}
