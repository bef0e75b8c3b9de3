//! I1 for jobs: a job finishes once, with the result of its command, and keeps that result until it is deleted.

use std::collections::HashMap;

use sandkeeper_client::v1::{self, EventType, JobStatus};

use crate::chaos::record::{Action, Operation, Outcome};
use crate::chaos::violation::{Breach, Invariant};

/// All jobs of the history, by id.
#[derive(Debug, Default)]
pub struct Jobs(HashMap<String, Job>);

#[derive(Debug, Default)]
struct Job {
    /// The revision at which it finished.
    finished: Option<u64>,
    deleted: bool,
    /// The first result in any response.
    result: Option<Box<v1::JobResult>>,
}

impl Jobs {
    /// Records an event.
    ///
    /// # Errors
    /// If a job finishes twice, or after its deletion.
    pub fn event(&mut self, event: &v1::Event) -> Result<(), Breach> {
        if !matches!(event.r#type(), EventType::JobFinished | EventType::JobDeleted) {
            return Ok(());
        }
        let job = self.0.entry(event.sandbox_id.clone()).or_default();
        if event.r#type() == EventType::JobDeleted {
            job.deleted = true;
        } else if job.deleted || job.finished.replace(event.revision).is_some() {
            return Err(Breach::new(Invariant::Durable, event, "the job has already ended"));
        }
        Ok(())
    }

    /// Checks a response, whose revision the history must have reached.
    ///
    /// # Errors
    /// If its result is wrong, has changed, or contradicts the history.
    pub fn answer(&mut self, operation: &Operation) -> Result<(), Breach> {
        let (Action::SubmitJob(asked) | Action::GetJob(asked), Outcome::Job { job, at }) =
            (&operation.action, &operation.outcome)
        else {
            return Ok(());
        };
        let breach = |what: String| {
            Err(Breach::of(Invariant::Durable, format!("{what}: {operation}")).at(*at).about(&job.job_id))
        };
        let known = self.0.entry(job.job_id.clone()).or_default();
        // The job in the response to a submit may be newer than that response's revision.
        let is_finished = known.finished.is_some_and(|finished| finished <= *at);
        if operation.is_read() && is_finished != job.result.is_some() {
            return breach(format!("the history finishes the job at {:?}", known.finished));
        }
        let Some(result) = &job.result else { return Ok(()) };
        let is_right = result.status() == JobStatus::Exited && result.exit_code == Some(asked.exit_code);
        // A fault may fail any job.
        if !is_right && result.status() != JobStatus::Failed {
            return breach(format!(
                "the command exits with {}, but the result is {result:?}",
                asked.exit_code
            ));
        }
        let first = known.result.get_or_insert_with(|| Box::new(result.clone()));
        if **first == *result {
            Ok(())
        } else {
            breach(format!("the result was {first:?}, and is {result:?}"))
        }
    }

    /// Checks a rejected call about a job that the history has created.
    ///
    /// # Errors
    /// If the job was not found, but is not deleted.
    pub fn refusal(&self, job_id: &str, operation: &Operation) -> Result<(), Breach> {
        let is_missing =
            matches!(&operation.outcome, Outcome::Refused(refused) if refused.reason == "JOB_NOT_FOUND");
        if !is_missing || self.0.get(job_id).is_some_and(|job| job.deleted) {
            return Ok(());
        }
        Err(Breach::of(Invariant::Durable, format!("the job is lost: {operation}")).about(job_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{event, operation};
    use crate::chaos::record::{Refused, Submission};

    fn get(outcome: Outcome) -> Operation {
        operation(
            Action::GetJob(Submission { request_id: "c-x".into(), millis: 0, exit_code: 7 }),
            0,
            outcome,
        )
    }

    fn read(at: u64, result: Option<(JobStatus, i32)>) -> Operation {
        let result = result.map(|(status, code)| v1::JobResult {
            status: status.into(),
            exit_code: Some(code),
            ..Default::default()
        });
        get(Outcome::Job { job: Box::new(v1::Job { job_id: "x".into(), result, ..Default::default() }), at })
    }

    #[test]
    fn a_result_must_be_right_and_final() {
        let mut jobs = Jobs::default();
        jobs.event(&event(5, EventType::JobFinished, "x")).unwrap();
        assert_eq!(jobs.answer(&read(4, None)), Ok(()));
        assert!(jobs.answer(&read(5, None)).is_err());
        assert!(jobs.answer(&read(5, Some((JobStatus::Exited, 8)))).is_err());
        assert_eq!(jobs.answer(&read(5, Some((JobStatus::Exited, 7)))), Ok(()));
        assert!(jobs.answer(&read(6, Some((JobStatus::Failed, 7)))).is_err());
        assert!(jobs.event(&event(7, EventType::JobFinished, "x")).is_err());
    }

    #[test]
    fn only_a_deleted_job_may_be_missing() {
        let mut jobs = Jobs::default();
        let refused = Refused { reason: "JOB_NOT_FOUND".into(), message: String::new(), holder: None };
        let missing = get(Outcome::Refused(refused));
        assert!(jobs.refusal("x", &missing).is_err());
        jobs.event(&event(5, EventType::JobDeleted, "x")).unwrap();
        assert_eq!(jobs.refusal("x", &missing), Ok(()));
    }
}
