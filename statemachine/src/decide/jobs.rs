//! Submitting, finishing and deleting jobs.

use std::sync::Arc;

use crate::command::{CreateSandbox, Expiry, JobCommand};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::ids::{Label, SandboxId, Timestamp};
use crate::job::{JobEvent, JobInput, JobResult};
use crate::job_limits::{MAX_JOB_BYTES, check_job};
use crate::limits::{MAX_BULK_BYTES, MAX_DURATION_NANOS};
use crate::rejection::Rejection;
use crate::spec::{FailurePolicy, Mode};
use crate::state::{Job, Phase};

/// The job memory that one namespace's users may take.
const NAMESPACE_SHARE: u64 = MAX_JOB_BYTES / 4;
/// How long a job's sandbox may take to start and to report, beside waiting for capacity and running, in nanoseconds.
const START_MARGIN: i64 = 3_600_000_000_000;
/// The most jobs that one housekeeping deletes.
const DELETED_AT_ONCE: usize = 256;

impl Draft {
    pub(super) fn decide_job(
        &mut self,
        cause: &mut Cause,
        command: &JobCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        match command {
            JobCommand::Submit { sandbox, input, retention } => {
                check_job(input, *retention).map_err(Rejection::Invalid)?;
                let mut create = one_off(sandbox, "job", input.time_limit, context);
                create.spec.template_mut().job = Some(());
                self.attempt(|draft| draft.submit_job(cause, &create, input, *retention, context))
            }
            JobCommand::Finish { id, result } => Ok(self.finish_job(cause, id, result)),
            JobCommand::Delete { namespace, id } => {
                let job = self.state().job(id).filter(|job| job.name.namespace == *namespace);
                let name = job.ok_or_else(|| Rejection::JobNotFound(id.to_string()))?.name.clone();
                self.push_job(cause, id, &name, JobEvent::Deleted, "deleted by the caller");
                self.terminate_one_off(cause, id, "its job was deleted");
                Ok(Outcome::Done)
            }
        }
    }

    /// May fail after it has added events. The outcome describes the job's sandbox.
    fn submit_job(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        input: &Arc<JobInput>,
        retention: i64,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let before = self.encoded_bytes();
        let outcome = self.create_sandbox(cause, create, context)?;
        let Outcome::Sandbox { sandbox, .. } = &outcome else {
            unreachable!("a new sandbox is in the state")
        };
        if self.state().job(&sandbox.id).is_some() {
            return Err(Rejection::FailedPrecondition(format!(
                "id {} is already in use; submit again",
                sandbox.id
            )));
        }
        let submitted = JobEvent::Submitted { input: Arc::clone(input), retention };
        self.push_job(cause, &sandbox.id, &sandbox.spec.name, submitted, "");
        if self.encoded_bytes() - before > MAX_BULK_BYTES {
            let rule = format!(
                "must have at most {MAX_BULK_BYTES} bytes together with the specification of its sandbox"
            );
            return Err(Rejection::invalid("task", rule));
        }
        let namespace = &create.spec.name.namespace;
        match self.state().job_bytes(namespace) {
            (all, _) if all > MAX_JOB_BYTES => Err(Rejection::TooManyJobs),
            (_, own) if own > NAMESPACE_SHARE && self.caller_is_confined() => {
                let why = format!(
                    "its jobs have their share of {NAMESPACE_SHARE} bytes; wait for some to finish, or delete results"
                );
                Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
            }
            _ => Ok(outcome),
        }
    }

    fn finish_job(&mut self, cause: &mut Cause, id: &SandboxId, result: &JobResult) -> Outcome {
        let Some(job) = self.state().job(id).cloned() else { return Outcome::Done };
        let Some(limit) = job.input().map(|input| input.output_limit as usize) else { return Outcome::Done };
        let mut result = result.clone();
        for (output, truncated) in [
            (&mut result.stdout, &mut result.stdout_truncated),
            (&mut result.stderr, &mut result.stderr_truncated),
        ] {
            *truncated |= output.0.len() > limit;
            output.0.truncate(limit);
        }
        self.push_job_result(cause, &job, result);
        self.terminate_one_off(cause, id, "its job has finished");
        Outcome::Done
    }

    pub(super) fn terminate_one_off(&mut self, cause: &mut Cause, id: &SandboxId, reason: &str) {
        let sandbox = self.state().sandbox(id).filter(|sandbox| sandbox.status.phase != Phase::Terminating);
        if let Some(sandbox) = sandbox.cloned() {
            self.terminate(cause, &sandbox, Some(0), reason);
        }
    }

    /// Deletes finished jobs whose retention is over.
    pub(super) fn delete_expired_jobs(&mut self, now: Timestamp) {
        let expired: Vec<Job> = self.state().expired_jobs(now).take(DELETED_AT_ONCE).cloned().collect();
        for job in expired {
            self.push_job(
                &mut Cause::leader(),
                &job.id,
                &job.name,
                JobEvent::Deleted,
                "its result has expired",
            );
        }
    }
}

/// The create for the sandbox of a job or build. It is never restarted, and expires if its work is stuck.
pub(super) fn one_off(
    asked: &CreateSandbox,
    kind: &str,
    time_limit: i64,
    context: &mut dyn DecisionContext,
) -> CreateSandbox {
    let lifetime = asked.wait.unwrap_or(0).saturating_add(time_limit).saturating_add(START_MARGIN);
    let expiry = Some(Expiry::After(lifetime.clamp(1, MAX_DURATION_NANOS)));
    let mut create = CreateSandbox { expiry, failure_policy: FailurePolicy::Manual, ..asked.clone() };
    if let Some(from) = &mut create.from_template {
        from.sets_failure_policy = true;
    }
    let name = format!("{kind}-{:012x}", context.new_uuid().as_u128() & 0xffff_ffff_ffff);
    create.spec.name.name = name.parse::<Label>().expect("hexadecimal digits are valid in a name");
    create.spec.mode = Mode::Strong;
    create
}
