//! The spans of a traced command: its decision, and the wait for its entry.

use sandkeeper_statemachine::{Command, Outcome};
use sandkeeper_telemetry::trace::{Span, SpanKind};

use super::{Queued, Refusal};
use crate::traces;

/// Starts the span of the decision.
pub(super) fn decide(queued: &Queued) -> Span {
    Span::from_context(queued.trace).child(SpanKind::Internal, "decide")
}

/// Describes the decision, and starts the span that lasts until the response may be sent.
pub(super) fn commit(deciding: &Span, queued: &Queued, decision: &Result<Outcome, Refusal>) -> Span {
    let commit = Span::from_context(queued.trace).child(SpanKind::Internal, "commit");
    deciding.set("sandkeeper.decision", if decision.is_ok() { "accepted" } else { "rejected" });
    if let Ok(outcome) = decision
        && let Some(context) = commit.context()
    {
        traces::set_outcome(deciding, outcome);
        traces::set_outcome(&commit, outcome);
        // Before the entry is proposed, because the applier may see it before the response is sent.
        if may_start_sandboxes(&queued.request.command) {
            traces::expect_starts(context, outcome);
        }
    }
    commit
}

fn may_start_sandboxes(command: &Command) -> bool {
    matches!(
        command,
        Command::CreateSandbox(_)
            | Command::CreateSandboxes(_)
            | Command::StartSandbox { .. }
            | Command::ResetSandbox(_)
            | Command::ResumeSandbox(_)
            | Command::ForkSandbox { .. }
            | Command::Job(_)
    )
}
