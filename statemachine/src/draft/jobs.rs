//! Events about jobs, and the rule that a job fails with its sandbox.

use super::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::job::{JobEvent, JobResult, Verdict};
use crate::limits::{MAX_REASON_BYTES, bounded};
use crate::state::{Job, Phase};
use crate::status::cause::CauseKind;
use crate::values::ids::{SandboxId, SandboxName};

impl Draft {
    pub(crate) fn push_job(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        name: &SandboxName,
        event: JobEvent,
        reason: &str,
    ) {
        let previous = self.state.sandbox(id).map_or(0, |sandbox| sandbox.status.revision);
        let subject = Subject::of_sandbox(id, name, None);
        self.push(cause, subject, previous, EventKind::Job(event), reason.to_owned());
    }

    pub(crate) fn push_job_result(&mut self, cause: &mut Cause, job: &Job, mut result: JobResult) {
        result.error = bounded(result.error, MAX_REASON_BYTES);
        // Viewers read events, and an error may quote the job's input.
        let reason = match (result.verdict, result.exit_code) {
            (Verdict::Exited, Some(code)) => format!("exited with code {code}"),
            (Verdict::Exited, None) => "exited".to_owned(),
            (Verdict::TimeLimit, _) => "time limit exceeded".to_owned(),
            (Verdict::MemoryLimit, _) => "memory limit exceeded".to_owned(),
            (Verdict::OutputLimit, _) => "output limit exceeded".to_owned(),
            (Verdict::CompileError, _) => "compilation failed".to_owned(),
            (Verdict::Failed, _) => "failed".to_owned(),
        };
        self.push_job(cause, &job.id, &job.name, JobEvent::Finished(result.into()), &reason);
    }

    /// Fails the unfinished job of a sandbox that can no longer run it, or that would run it again.
    pub(super) fn fail_job_with_sandbox(&mut self, cause: &Cause, id: &SandboxId) {
        let Some(job) = self.state.job(id).filter(|job| job.input().is_some()).cloned() else { return };
        let Some(why) = self.why_work_is_lost(id) else { return };
        let mut result = JobResult::failed(why);
        if let Some(status) = self.state.sandbox(id).map(|sandbox| &sandbox.status)
            && status.phase == Phase::Failed
            && status.ever_ran
            && status.cause().kind == CauseKind::OutOfMemory
        {
            result.verdict = Verdict::MemoryLimit;
        }
        self.push_job_result(&mut cause.consequence(), &job, result);
    }

    /// Why a sandbox can no longer finish its job or build. None: it can.
    pub(super) fn why_work_is_lost(&self, id: &SandboxId) -> Option<String> {
        let Some(sandbox) = self.state.sandbox(id) else { return Some("its sandbox was removed".to_owned()) };
        let status = &sandbox.status;
        let what = match status.phase {
            Phase::Running if status.is_suspended() => "was suspended",
            Phase::Pending if status.ever_ran => "was restarted",
            Phase::Pending | Phase::Allocated | Phase::Running => return None,
            Phase::Failed => "failed",
            Phase::Lost if self.next_time() < self.state.lost_work_deadline(sandbox)? => return None,
            Phase::Lost => "is lost",
            Phase::Terminating => "was terminated",
            Phase::Stopping | Phase::Stopped => "was stopped",
        };
        Some(format!("its sandbox {what}: {}", status.reason))
    }
}
