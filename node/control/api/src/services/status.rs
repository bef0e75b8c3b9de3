//! Converts errors to gRPC statuses: a code, a human-readable message, and `google.rpc` details.
//!
//! Every refusal carries an `ErrorInfo` (domain "sandkeeper", a stable reason). Invalid fields add a
//! `BadRequest`, and transient errors add a `RetryInfo`.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use sandkeeper_control_consensus::history::HistoryError;
use sandkeeper_control_consensus::raft::{MembershipError, ReadError};
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_control_leader::commands::SubmitError;
use sandkeeper_proto::status::with_details;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_redaction::text;
use sandkeeper_statemachine::{Rejection, RequestId, Revision};
use tonic::Status;
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use crate::access::Denial;

/// The domain of every `ErrorInfo`.
pub const DOMAIN: &str = sandkeeper_proto::status::DOMAIN;

/// The suggested retry delay without a leader: about one election.
const RETRY_WITHOUT_LEADER: Duration = Duration::from_millis(200);
/// The suggested retry delay for a full queue, which drains many times a second.
const RETRY_OVERLOADED: Duration = Duration::from_millis(100);

/// The suggested retry delay while a disk is low: an operator has to free space first.
const RETRY_DISK_LOW: Duration = Duration::from_secs(30);

/// The maximum violations in a status. Details travel in HTTP/2 headers, which peers limit to 8 to 16 KiB.
const MAX_VIOLATIONS: usize = 16;
/// The maximum size of a violation's description, and of a value in the metadata.
const MAX_DESCRIPTION_BYTES: usize = 200;

/// A builder for an error status.
pub(crate) struct Problem {
    message: String,
    details: ErrorDetails,
    metadata: HashMap<String, String>,
    reason: Reason,
}

impl Problem {
    /// A refusal with the status code of its reason.
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        let message = text::error(&message.into());
        Self { message, details: ErrorDetails::new(), metadata: HashMap::new(), reason }
    }

    /// Adds to the `ErrorInfo`.
    pub(crate) fn with(mut self, key: &str, value: &dyn fmt::Display) -> Self {
        self.metadata.insert(key.to_owned(), detail(&value.to_string()));
        self
    }

    /// Adds the id of a request whose outcome is unknown, so that the caller can retry with it even if the
    /// server generated it. (Creates in streams are identified by their sequences.)
    pub(crate) fn with_request_id(self, id: Option<&RequestId>) -> Self {
        match id {
            None | Some(RequestId::Stream { .. }) => self,
            Some(id) => self.with("request_id", id),
        }
    }

    /// Distinguishes it from other errors with its reason.
    pub(crate) fn caused_by(self, cause: v1::ErrorCause) -> Self {
        if cause == v1::ErrorCause::Unspecified { self } else { self.with("cause", &cause.as_str_name()) }
    }

    /// Sets the suggested retry delay.
    pub(crate) fn retry_after(mut self, delay: Duration) -> Self {
        self.details.set_retry_info(Some(delay));
        self
    }

    /// The gRPC status.
    pub(crate) fn status(self) -> Status {
        with_details(self.reason, self.message, self.details, self.metadata)
    }
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        problem.status()
    }
}

/// A text for the details of a status. It may quote the request.
fn detail(value: &str) -> String {
    text::error_within(value, MAX_DESCRIPTION_BYTES)
}

/// The status for a rejection by the core.
pub(crate) fn rejected(rejection: impl Borrow<Rejection>) -> Status {
    let rejection = rejection.borrow();
    describe(Problem::new(rejection.reason(), rejection.to_string()), rejection).status()
}

/// The result of an RPC.
pub(super) type RpcResult<T> = Result<tonic::Response<T>, Status>;

/// The status for a call that the authorization layer denies.
pub(super) fn denied(denial: &Denial) -> Status {
    match denial {
        Denial::Rejected(rejection) => rejected(rejection),
        Denial::Outside(why) => unavailable(why),
        Denial::Narrowed => unavailable("the namespace has become private; resume the watch"),
        Denial::StaleExec => {
            let why = "this node cannot reach a quorum to check your credentials, which stops the command";
            Problem::new(Reason::ExecBroken, why).status()
        }
        Denial::Stale => unavailable(
            "this node cannot reach a quorum, so it cannot tell whether your credentials are valid; use another node, or \
             an admin certificate",
        ),
    }
}

/// Adds the machine-readable details of a rejection.
fn describe(mut problem: Problem, rejection: &Rejection) -> Problem {
    match rejection {
        Rejection::Invalid(violations) => {
            let wire = violations.iter().take(MAX_VIOLATIONS).map(|violation| {
                FieldViolation::new(detail(&violation.field), detail(&violation.description))
            });
            problem.details.set_bad_request(wire.collect::<Vec<_>>());
            problem
        }
        Rejection::SandboxNotFound(sandbox) => problem.with("sandbox", sandbox),
        Rejection::AgentNotFound(agent) => problem.with("agent_id", agent),
        Rejection::NameTaken { name, holder } => {
            problem.with("namespace", &name.namespace).with("name", &name.name).with("sandbox_id", holder)
        }
        Rejection::RequestIdReused(id) => problem.with("request_id", id),
        Rejection::NoCapacity(shortage) => problem
            .with("pool", &shortage.pool)
            .with("agents", &shortage.agents)
            .with("unavailable", &shortage.unavailable)
            .with("without_labels", &shortage.labels)
            .with("without_runtime", &shortage.runtime)
            .with("too_small", &shortage.small)
            .with("without_slots", &shortage.slots)
            .with("without_cpu", &shortage.cpu)
            .with("without_memory", &shortage.memory)
            .with("without_network", &shortage.network)
            .with("without_ports", &shortage.ports)
            .with("without_devices", &shortage.devices.unwrap_or(0))
            .with("without_volumes", &shortage.volumes.unwrap_or_default().unsupported)
            .with("without_disk", &shortage.volumes.unwrap_or_default().disk)
            .with("pinned_elsewhere", &shortage.volumes.unwrap_or_default().pinned)
            .with("missing_capability", &shortage.missing.as_ref().map_or("", |missing| &missing.name))
            .with("waiting", &shortage.waiting),
        Rejection::RevisionMoved { sandbox_id, expected, actual } => problem
            .with("sandbox_id", sandbox_id)
            .with("expected_revision", expected)
            .with("revision", actual),
        Rejection::InBatch { index, why, .. } => describe(problem, why).with("index", index),
        Rejection::StreamForgotten(client)
        | Rejection::StreamSuperseded(client)
        | Rejection::StreamClientExists(client) => problem.with("client_id", client),
        Rejection::Acknowledged { sequence, acknowledged_below }
        | Rejection::StreamWindowFull { sequence, acknowledged_below } => {
            problem.with("sequence", sequence).with("acknowledged_below", acknowledged_below)
        }
        Rejection::VolumeNotFound(volume) | Rejection::VolumeExists(volume) => problem.with("volume", volume),
        Rejection::VolumeInUse { volume, holder, holder_id, holder_phase, .. } => problem
            .with("volume", volume)
            .with("holder", holder)
            .with("holder_id", holder_id)
            .with("holder_phase", holder_phase),
        Rejection::SnapshotNotFound(name)
        | Rejection::SnapshotExists { name, .. }
        | Rejection::SnapshotInUse { name, .. } => problem.with("snapshot", name),
        Rejection::TemplateNotFound(name) | Rejection::TemplateExists(name) => problem.with("template", name),
        Rejection::TemplateChanged { name, expected, actual } => {
            problem.with("template", name).with("expected_revision", expected).with("actual_revision", actual)
        }
        Rejection::NeedsDisk(_) => problem.caused_by(v1::ErrorCause::NeedsDisk),
        Rejection::JobNotFound(id) => problem.with("job_id", id),
        Rejection::BlobNotFound(digest) => problem.with("digest", digest),
        Rejection::BuildNotFound(id) => problem.with("build_id", id),
        Rejection::SshKeyNotFound(id) | Rejection::SshKeyExists(id) => problem.with("key_id", id),
        Rejection::SecretNotFound { name, .. } | Rejection::SecretExists(name) => {
            problem.with("secret", name)
        }
        Rejection::QuotaExceeded { namespace, why } if sandkeeper_statemachine::Quota::never_admits(why) => {
            problem.with("namespace", namespace).with("permanent", &true)
        }
        Rejection::QuotaExceeded { namespace, .. } => problem.with("namespace", namespace),
        Rejection::TokenNotFound(name) | Rejection::TokenExists(name) | Rejection::IssuerNotFound(name) => {
            problem.with("name", name)
        }
        Rejection::RolledBack { .. }
        | Rejection::Unauthenticated(_)
        | Rejection::PermissionDenied(_)
        | Rejection::NoVolumeStore
        | Rejection::TooManyVolumes(_)
        | Rejection::TooManyJobs
        | Rejection::ImageNotFound(_)
        | Rejection::QueueFull
        | Rejection::TooManyRequests
        | Rejection::TooMuchKept
        | Rejection::TooManyAgents
        | Rejection::TooManyStreamClients
        | Rejection::FailedPrecondition(_) => problem,
    }
}

/// Encodes a status as a message, for a stream that continues after it.
pub(crate) fn refusal(status: &Status) -> v1::CallRefusal {
    let details = status.get_error_details();
    let violations = details.bad_request().into_iter().flat_map(|bad| &bad.field_violations);
    let violation = |found: &FieldViolation| v1::FieldViolation {
        field: found.field.clone(),
        description: found.description.clone(),
    };
    let info = details.error_info();
    let delay = details.retry_info().and_then(|info| info.retry_delay);
    v1::CallRefusal {
        code: status.code().into(),
        message: status.message().to_owned(),
        reason: info.map_or_default(|info| info.reason.clone()),
        metadata: info.map_or_default(|info| info.metadata.clone().into_iter().collect()),
        violations: violations.map(violation).collect(),
        retry_delay: delay.and_then(|delay| delay.try_into().ok()),
    }
}

/// The status for a failed command. `id` is its request id.
pub(crate) fn submit(error: &SubmitError, id: Option<&RequestId>) -> Status {
    match error {
        SubmitError::Rejected(rejection) => rejected(rejection),
        SubmitError::Unavailable(why) => not_served(why).with_request_id(id).status(),
        SubmitError::DiskLow(low) => {
            let mut problem = Problem::new(Reason::DiskLow, low.to_string());
            if let Some(first) = low.0.first() {
                problem = problem
                    .with("node", &first.node)
                    .with("free_bytes", &first.free)
                    .with("low_water_bytes", &first.mark);
            }
            problem.retry_after(RETRY_DISK_LOW).status()
        }
        SubmitError::Overloaded(why) => {
            Problem::new(Reason::Overloaded, why).retry_after(RETRY_OVERLOADED).status()
        }
        SubmitError::Panicked => Problem::new(Reason::Bug, error.to_string()).status(),
    }
}

/// The metrics label for a failed command.
pub(crate) fn result_of(error: &SubmitError) -> &'static str {
    match error {
        SubmitError::Rejected(rejection) => rejection.code(),
        SubmitError::Unavailable(_) => Reason::Unavailable.name(),
        SubmitError::Overloaded(_) => Reason::Overloaded.name(),
        SubmitError::DiskLow(_) => Reason::DiskLow.name(),
        SubmitError::Panicked => Reason::Bug.name(),
    }
}

/// No leader was available in time. Another node or a later retry may succeed.
pub(crate) fn unavailable(why: &str) -> Status {
    not_served(why).status()
}

fn not_served(why: &str) -> Problem {
    Problem::new(Reason::Unavailable, why).retry_after(RETRY_WITHOUT_LEADER)
}

/// This node is shutting down, so the caller should try another.
pub(crate) fn shutting_down() -> Status {
    shutdown_problem().status()
}

/// [`shutting_down`] as a builder, for a command that was in flight.
pub(crate) fn shutdown_problem() -> Problem {
    Problem::new(Reason::ShuttingDown, "node is shutting down").retry_after(Duration::ZERO)
}

/// An internal error of this node.
pub(crate) fn fault(why: &str) -> Status {
    tracing::error!(%why, "a request failed with an internal error");
    Problem::new(Reason::Fault, why).status()
}

/// The status for a failed linearizable read. `view` describes this node's view of the cluster.
pub(crate) fn read(error: &ReadError, view: &str) -> Status {
    match error {
        ReadError::NoLeader(_) | ReadError::Behind { .. } => unavailable(&format!("{error} ({view})")),
        ReadError::Stopped => shutting_down(),
    }
}

/// The error for a replica that did not reach the awaited revision.
pub(crate) fn wait(error: WaitError, wanted: Revision) -> Problem {
    match error {
        WaitError::Timeout { revision } => {
            let text =
                format!("this node is at revision {revision} and did not reach revision {wanted} in time");
            Problem::new(Reason::Behind, text).with("revision", &revision).retry_after(RETRY_WITHOUT_LEADER)
        }
        WaitError::Stopped => shutdown_problem(),
    }
}

/// The status for a failed read of the history.
pub(crate) fn history(error: &HistoryError) -> Status {
    match error {
        HistoryError::Compacted { oldest } => {
            Problem::new(Reason::HistoryCompacted, error.to_string()).with("oldest_revision", oldest).status()
        }
        HistoryError::NotYet { .. } | HistoryError::Busy => unavailable(&error.to_string()),
        HistoryError::Fault(_) => fault(&error.to_string()),
    }
}

/// The status for a failed membership change.
pub(crate) fn membership(error: &MembershipError) -> Status {
    match error {
        MembershipError::Refused(why) => Problem::new(Reason::MembershipRefused, why).status(),
        MembershipError::NoRoom(why) => {
            // This applies only to this node. Another may have disk space.
            Problem::new(Reason::NodeDiskLow, why).retry_after(RETRY_DISK_LOW).status()
        }
        MembershipError::NotFound(_) => Problem::new(Reason::MemberNotFound, error.to_string()).status(),
        MembershipError::Unreachable(why) => Problem::new(Reason::PeerUnreachable, why).status(),
        MembershipError::Unavailable(why) => unavailable(why),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::limits::Violation;
    use sandkeeper_statemachine::{SandboxName, Shortage};
    use tonic::Code;
    use uuid::Uuid;

    use super::*;

    fn in_batch(why: Rejection) -> Rejection {
        let name = SandboxName { namespace: "default".parse().unwrap(), name: "web".parse().unwrap() };
        Rejection::InBatch { index: 7, name, why: Box::new(why) }
    }

    fn all() -> Vec<(Rejection, Code)> {
        let name = SandboxName { namespace: "default".parse().unwrap(), name: "web".parse().unwrap() };
        let holder: sandkeeper_statemachine::SandboxId = "e4b85f2f7d8fb1918a47168a87c62761".parse().unwrap();
        let reason = "exec failed".to_owned();
        vec![
            (Rejection::Invalid(vec![Violation::new("name", "is bad")]), Code::InvalidArgument),
            (Rejection::SandboxNotFound("default/web".into()), Code::NotFound),
            (Rejection::AgentNotFound("a1".parse().unwrap()), Code::NotFound),
            (Rejection::NameTaken { name, holder: holder.clone() }, Code::AlreadyExists),
            (Rejection::RequestIdReused("r1".parse().unwrap()), Code::AlreadyExists),
            (Rejection::RolledBack { reason }, Code::FailedPrecondition),
            (Rejection::NoCapacity(Shortage::default()), Code::ResourceExhausted),
            (Rejection::QueueFull, Code::ResourceExhausted),
            (Rejection::TooManyRequests, Code::ResourceExhausted),
            (Rejection::TooManyAgents, Code::ResourceExhausted),
            (Rejection::RevisionMoved { sandbox_id: holder, expected: 3, actual: 5 }, Code::Aborted),
            (Rejection::FailedPrecondition("no".into()), Code::FailedPrecondition),
            (Rejection::StreamForgotten(Uuid::nil()), Code::FailedPrecondition),
            (Rejection::StreamSuperseded(Uuid::nil()), Code::Aborted),
            (Rejection::StreamClientExists(Uuid::nil()), Code::AlreadyExists),
            (Rejection::Acknowledged { sequence: 3, acknowledged_below: 5 }, Code::FailedPrecondition),
            (Rejection::StreamWindowFull { sequence: 9_000, acknowledged_below: 5 }, Code::ResourceExhausted),
            (Rejection::TooManyStreamClients, Code::ResourceExhausted),
            (in_batch(Rejection::NoCapacity(Shortage::default())), Code::ResourceExhausted),
            (Rejection::TooMuchKept, Code::ResourceExhausted),
        ]
    }

    #[test]
    fn every_rejection_has_a_code_and_a_reason() {
        for (rejection, code) in all() {
            let status = rejected(&rejection);
            assert_eq!(status.code(), code, "{rejection:?}");
            assert_eq!(status.message(), rejection.to_string());
            let details = status.get_error_details();
            let info = details.error_info().unwrap();
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (rejection.code(), "sandkeeper"));
            assert!(details.retry_info().is_none(), "asking again at once is no help: {rejection:?}");
        }
    }

    #[test]
    fn details_name_what_a_program_needs() {
        let metadata = |at: usize| {
            let status = rejected(&all()[at].0);
            status.get_error_details().error_info().unwrap().metadata.clone()
        };
        assert_eq!(metadata(3)["sandbox_id"], "e4b85f2f7d8fb1918a47168a87c62761");
        assert_eq!(metadata(4)["request_id"], "r1");
        assert_eq!(metadata(10)["revision"], "5");
        assert_eq!(metadata(15)["acknowledged_below"], "5");
        assert_eq!((metadata(18)["index"].as_str(), metadata(18)["agents"].as_str()), ("7", "0"));
        let status = rejected(&all()[0].0);
        let details = status.get_error_details();
        let bad = &details.bad_request().unwrap().field_violations;
        assert_eq!((bad[0].field.as_str(), bad[0].description.as_str()), ("name", "is bad"));
    }

    #[test]
    fn faults_and_a_missing_leader_are_not_refusals() {
        let status = submit(&SubmitError::Unavailable("no leader".into()), Some(&"r1".parse().unwrap()));
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.get_error_details().retry_info().is_some());
        let info = status.get_error_details().error_info().unwrap().clone();
        assert_eq!(info.metadata["request_id"], "r1", "or who gave none can't ask what became of it");
        let status = submit(&SubmitError::Overloaded("full".into()), None);
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.get_error_details().retry_info().is_some());
        let status = membership(&MembershipError::NoRoom("the disk has 1 MiB free".into()));
        let info = status.get_error_details().error_info().unwrap().clone();
        assert_eq!((status.code(), info.reason.as_str()), (Code::ResourceExhausted, "NODE_DISK_LOW"));
        let low = sandkeeper_control_log::storage::space::LowNode {
            node: "n1".into(),
            free: 3 << 20,
            mark: 9 << 20,
        };
        let status =
            submit(&SubmitError::DiskLow(sandkeeper_control_log::storage::space::LowDisks(vec![low])), None);
        let info = status.get_error_details().error_info().unwrap().clone();
        assert_eq!((status.code(), info.reason.as_str()), (Code::ResourceExhausted, "DISK_LOW"));
        assert_eq!((info.metadata["node"].as_str(), info.metadata["free_bytes"].as_str()), ("n1", "3145728"));
        assert!(
            status.message().contains("node n1 has 3 MiB free, and its low-water mark is 9 MiB"),
            "{status}"
        );
        assert!(status.get_error_details().retry_info().is_some());
        let status = history(&HistoryError::Compacted { oldest: 17 });
        assert_eq!(status.code(), Code::OutOfRange);
        assert_eq!(status.get_error_details().error_info().unwrap().metadata["oldest_revision"], "17");
        let status = read(&ReadError::NoLeader("none".into()), "term 3");
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("term 3"), "{status}");
    }

    #[test]
    fn a_refusal_in_a_stream_carries_all_status_details() {
        let encoded = refusal(&rejected(&all()[3].0));
        assert_eq!((encoded.code, encoded.reason.as_str()), (i32::from(Code::AlreadyExists), "NAME_TAKEN"));
        assert_eq!(encoded.metadata["sandbox_id"], "e4b85f2f7d8fb1918a47168a87c62761");
        let encoded = refusal(&rejected(&all()[0].0));
        let violation = v1::FieldViolation { field: "name".into(), description: "is bad".into() };
        assert_eq!(encoded.violations, [violation]);
        let encoded = refusal(&submit(&SubmitError::Unavailable("no leader".into()), None));
        assert_eq!(encoded.retry_delay.unwrap().nanos, 200_000_000);
    }

    #[test]
    fn details_fit_into_headers_whatever_the_caller_sent() {
        let violations = (0..5000).map(|_| Violation::new("labels", "ü".repeat(5000))).collect();
        let status = rejected(Rejection::Invalid(violations));
        assert!(status.message().len() <= text::MAX_ERROR_BYTES);
        assert!(status.details().len() < 6 * 1024, "{}", status.details().len());
        assert_eq!(status.get_error_details().bad_request().unwrap().field_violations.len(), MAX_VIOLATIONS);
    }
}
