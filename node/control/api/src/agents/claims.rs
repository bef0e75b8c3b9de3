//! Checks that the caller of the agent service is the agent that it claims to be.

use sandkeeper_proto::Reason;
use sandkeeper_statemachine::AgentId;
use tonic::Status;
use tracing::warn;

use crate::access::{Caller, speaks_for};
use crate::services::status::Problem;

/// Checks the id in a hello. Returns whether a certificate proves it.
pub(super) fn check(caller: &Caller, agent: &AgentId) -> Result<bool, Status> {
    // Only an open cluster lets a caller without credentials get this far.
    if matches!(caller, Caller::Anonymous) {
        return Ok(false);
    }
    if proves(caller, agent) {
        return Ok(true);
    }
    warn!(%agent, %caller, "denied a session that the caller may not open for this agent");
    let message = format!("{caller} may not open a session as agent {agent}; use that agent's certificate");
    Err(Problem::new(Reason::PermissionDenied, message).status())
}

/// Whether the caller may join a tunnel that was requested in a session of `agent`. `certified` says whether that
/// session has a certificate.
pub(super) fn may_join(caller: &Caller, agent: &AgentId, certified: bool) -> bool {
    proves(caller, agent) || (!certified && matches!(caller, Caller::Anonymous))
}

fn proves(caller: &Caller, agent: &AgentId) -> bool {
    matches!(caller, Caller::Agent(certificate) if speaks_for(certificate, agent))
}
