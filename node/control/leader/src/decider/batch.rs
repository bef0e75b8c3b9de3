//! The responses that wait for one entry.

use std::time::Duration;

use sandkeeper_control_log::raft_types::Applied;
use sandkeeper_statemachine::{Outcome, Revision};
use sandkeeper_telemetry::trace::Span;
use tokio::sync::oneshot;

use super::{Answer, Refusal, Undecided};

/// Responses that are held until the entry that they depend on is applied.
#[derive(Default)]
pub(super) struct Batch {
    responses: Vec<(oneshot::Sender<Answer>, Result<Outcome, Refusal>)>,
    /// The revision after the batch's entry. `None` if the batch has no entry and only awaits confirmation.
    revision: Option<Revision>,
    /// The `commit` spans of the traced commands.
    spans: Vec<Span>,
    /// The time from the proposal of its entry to the outcome.
    pub(super) commit_time: Option<Duration>,
    /// The time that each unit of its work took to decide.
    pub(super) decision_time: Option<Duration>,
}

impl Batch {
    pub(super) fn push(&mut self, reply: oneshot::Sender<Answer>, decision: Result<Outcome, Refusal>) {
        self.responses.push((reply, decision));
    }

    /// Keeps `span` open until the responses are sent.
    pub(super) fn trace(&mut self, span: Span) {
        self.spans.push(span);
    }

    /// The number of held responses.
    pub(super) fn len(&self) -> usize {
        self.responses.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    pub(super) fn expect_revision(&mut self, revision: Revision) {
        self.revision = Some(revision);
    }

    /// Whether the result matches what the batch assumed.
    pub(super) fn holds(&self, result: &Result<Applied, Undecided>) -> bool {
        match (result, self.revision) {
            (Ok(Applied::Done { revision }), Some(expected)) => *revision == expected,
            (Ok(Applied::Internal), None) => true,
            _ => false,
        }
    }

    /// Sends the responses, or reports every command as undecided.
    pub(super) fn respond(self, result: &Result<Applied, Undecided>) {
        let holds = self.holds(result);
        for span in self.spans {
            span.set_number("sandkeeper.batch.commands", self.responses.len() as u64);
            if !holds {
                span.fail("undecided");
            }
        }
        let why = failure(result);
        for (reply, decision) in self.responses {
            // The caller may be gone. Its request id is remembered anyway.
            let _ = reply.send(if holds { Ok(decision) } else { Err(why.clone()) });
        }
    }
}

/// Why a batch is undecided, if its result does not hold.
pub(super) fn failure(result: &Result<Applied, Undecided>) -> Undecided {
    match result {
        Err(why) => why.clone(),
        Ok(applied) => Undecided(format!("the entry was {applied}")),
    }
}
