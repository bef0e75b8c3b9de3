//! Decides which gateway delivers the callback of a job.
//!
//! A gateway claims the callback before each try, and finishes it after the last. If the gateway dies in between, its claim
//! expires and another gateway starts over.

use std::sync::Arc;

use sandkeeper_vocabulary::nanos::SECOND;

use crate::access::Credential;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::job::{JobEvent, JobInput};
use crate::values::ids::SandboxId;

/// How long a claim lasts, in nanoseconds. It outlasts a gateway's try and the pause after it.
const CLAIM_TIME: i64 = 10 * SECOND;

impl Draft {
    /// Makes the callback of a new job end with the caller's token.
    pub(in crate::decide) fn bind_callback(&self, input: &mut Arc<JobInput>) {
        if let Some(Credential::Token(proof)) = self.principal.as_ref().map(|caller| &caller.credential)
            && let Some(mut callback) = input.callback.clone()
        {
            Arc::make_mut(&mut callback).token = Some(proof.hash());
            Arc::make_mut(input).callback = Some(callback);
        }
    }

    pub(in crate::decide) fn claim_callback(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        holder: u64,
    ) -> Outcome {
        let Some(job) = self.state().job(id).cloned() else { return Outcome::Done };
        let Some(callback) = job.due_callback() else { return Outcome::Done };
        let now = self.next_time();
        if callback.token.is_some_and(|hash| !self.state().accepts_open_calls_of(hash, now)) {
            return self.finish_callback(cause, id, "the token that submitted the job has ended");
        }
        if callback.holder(now).is_none_or(|current| current == holder) {
            let claimed = JobEvent::CallbackClaimed { holder, until: now.plus(CLAIM_TIME) };
            self.push_job(cause, id, &job.name, claimed, "");
        }
        Outcome::Done
    }

    pub(in crate::decide) fn finish_callback(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        reason: &str,
    ) -> Outcome {
        if let Some(job) = self.state().job(id).filter(|job| job.due_callback().is_some()).cloned() {
            self.push_job(cause, id, &job.name, JobEvent::CallbackFinished, reason);
        }
        Outcome::Done
    }
}
