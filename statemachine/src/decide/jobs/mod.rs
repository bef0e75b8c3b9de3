//! Submitting, finishing and deleting jobs.

pub(super) mod callbacks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sandkeeper_vocabulary::nanos::HOUR;

use crate::command::{CreateSandbox, Expiry, JobCommand};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::job::{JobEvent, JobInput, JobNeeds, JobResult, RunMemory, Verdict};
use crate::limits::job::{MAX_JOB_BLOB_BYTES, MAX_JOB_BLOBS_TOTAL_BYTES, MAX_JOB_BYTES, MAX_JOBS, check_job};
use crate::limits::{MAX_BULK_BYTES, MAX_DURATION_NANOS};
use crate::rejection::Rejection;
use crate::spec::shared_spec::SharedSpec;
use crate::spec::{FailurePolicy, Mode};
use crate::state::{Job, JobProgress, Phase, TableBytes};
use crate::values::ids::{Label, SandboxId, SandboxName, Timestamp};
use crate::version::JUDGE_SINCE;
use crate::volume::VolumeKind;

/// How long a job's sandbox may take to start and to report, beside waiting for capacity and running, in nanoseconds.
const START_MARGIN: i64 = HOUR;
/// The most jobs that one housekeeping deletes.
const DELETED_AT_ONCE: usize = 256;
/// The memory limit of a case if its job has none, unless the template has a lower one.
const DEFAULT_CASE_MEMORY: u64 = 256 << 20;
/// The memory for the files of a job with cases, including those that its compiler leaves.
const FILES_MEMORY: u64 = 256 << 20;
/// The bytes by which a result may exceed its reservation, to hold the signal of a job without options.
const SIGNAL_BYTES: usize = 16;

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
                let time = input.options.as_ref().map_or(input.time_limit, |options| options.total_time);
                let mut create = one_off(sandbox, "job", time, context);
                let mut input = Arc::clone(input);
                create.spec.template_mut().job = Some(());
                if let Some(options) = &input.options {
                    let needs = match (options.memory, options.scores) {
                        (None, _) => JobNeeds::Limits,
                        (Some(_), None) => JobNeeds::Cases,
                        (Some(_), Some(())) => JobNeeds::Scores,
                    };
                    create.spec.template_mut().job_needs = Some(needs);
                    if let Some(options) = &mut Arc::make_mut(&mut input).options
                        && let Some(memory) = &mut options.memory
                    {
                        self.size_for_cases(&mut create, memory);
                    }
                }
                self.bind_callback(&mut input);
                self.attempt(|draft| draft.submit_job(cause, &create, &input, *retention, context))
            }
            JobCommand::Finish { id, result } => Ok(self.finish_job(cause, id, result)),
            JobCommand::ClaimCallback { id, holder } => Ok(self.claim_callback(cause, id, *holder)),
            JobCommand::FinishCallback(id) => Ok(self.finish_callback(cause, id, "")),
            JobCommand::Delete { namespace, id } => {
                let job = self.state().job(id).filter(|job| job.name.namespace == *namespace);
                let job = job.filter(|job| self.reach.includes(job.owner.as_ref()));
                let job = job.ok_or_else(|| Rejection::JobNotFound(id.to_string()))?.clone();
                self.push_job(cause, id, &job.name, JobEvent::Deleted, "deleted by the caller");
                self.release_results(cause, &[job]);
                self.terminate_one_off(cause, id, "its job was deleted");
                Ok(Outcome::Done)
            }
        }
    }

    /// Makes the requested memory limit that of each run, and gives the sandbox enough for all its work. A template's
    /// limit stays if it suffices, so that warm instances serve jobs with different limits.
    fn size_for_cases(&self, create: &mut CreateSandbox, memory: &mut RunMemory) {
        let template = create.from_template.as_ref().and_then(|from| {
            let namespace = from.namespace.as_ref().unwrap_or(&create.spec.name.namespace).clone();
            self.state().template(&SandboxName { namespace, name: from.name.clone() })
        });
        let inherited = template.map_or(0, |template| template.spec.instance.template.resources.memory_bytes);
        let rules = self.state().sandbox_rules(&create.spec.name.namespace);
        let max = rules.and_then(|rules| rules.max.memory_bytes).unwrap_or(u64::MAX);
        let default = DEFAULT_CASE_MEMORY.min(max);
        let limit = &mut create.spec.template_mut().resources.memory_bytes;
        let limits = [*limit, inherited.min(default)];
        memory.command = limits.into_iter().find(|bytes| *bytes > 0).unwrap_or(default);
        let running = memory.command.saturating_add(memory.jury).max(memory.compiler);
        // A ceiling rejects only what the caller has asked for, and cuts the rest.
        *limit = running.saturating_add(FILES_MEMORY).max(inherited).min(max.max(memory.command));
    }

    /// Fails unless the blobs of a new job exist and fit on an agent.
    fn keep_job_blobs(&mut self, cause: &Cause, id: &SandboxId) -> Result<(), Rejection> {
        let Some(job) = self.state().job(id).cloned() else { return Ok(()) };
        let namespace = &job.name.namespace;

        let sizes =
            || job.blobs().filter_map(|digest| Some(self.state().blob(namespace, *digest)?.size_bytes));
        if sizes().any(|size| size > MAX_JOB_BLOB_BYTES) || sizes().sum::<u64>() > MAX_JOB_BLOBS_TOTAL_BYTES {
            let rule = format!(
                "its blobs may have {} GiB each, and {} GiB together",
                MAX_JOB_BLOB_BYTES >> 30,
                MAX_JOB_BLOBS_TOTAL_BYTES >> 30
            );
            return Err(Rejection::invalid("task", rule));
        }
        self.require_blobs(&mut cause.consequence(), namespace, job.blobs().copied())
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
        // Only the created sandbox shows what its template and its namespace have added.
        check_can_run_cases(&sandbox.spec.template)?;
        let submitted = JobEvent::Submitted { input: Arc::clone(input), retention };
        self.push_job(cause, &sandbox.id, &sandbox.spec.name, submitted, "");
        self.keep_job_blobs(cause, &sandbox.id)?;
        if self.encoded_bytes() - before > MAX_BULK_BYTES {
            let rule = format!(
                "must have at most {MAX_BULK_BYTES} bytes together with the specification of its sandbox"
            );
            return Err(Rejection::invalid("task", rule));
        }
        self.check_job_table(&create.spec.name.namespace, MAX_JOBS, MAX_JOB_BYTES)?;
        Ok(outcome)
    }

    /// Fails if the jobs exceed one of these limits, or the caller's share of it.
    pub(crate) fn check_job_table(
        &self,
        namespace: &Label,
        max_jobs: u64,
        max_bytes: u64,
    ) -> Result<(), Rejection> {
        let state = self.state();
        let count = state.jobs().len() as u64;
        let TableBytes { total, own } = state.charged_job_bytes(namespace);
        if count > max_jobs || total > max_bytes {
            return Err(Rejection::TooManyJobs);
        }
        let what = "bytes of jobs, where an unfinished job reserves twice its output limit";
        self.check_share(what, total, max_bytes, |_| own)?;
        let what = "jobs, where a finished job counts until its retention ends";
        self.check_share(what, count, max_jobs, |_| state.job_count(namespace))
    }

    fn finish_job(&mut self, cause: &mut Cause, id: &SandboxId, result: &JobResult) -> Outcome {
        let Some(job) = self.state().job(id).cloned() else { return Outcome::Done };
        let Some(input) = job.input() else { return Outcome::Done };
        let mut result = result.clone();
        let limit = input.output_limit as usize;
        for (output, truncated) in [
            (&mut result.stdout, &mut result.stdout_truncated),
            (&mut result.stderr, &mut result.stderr_truncated),
        ] {
            *truncated |= output.0.len() > limit;
            output.0.truncate(limit);
        }
        let is_too_new = matches!(result.verdict, Verdict::OutputLimit | Verdict::CompileError)
            && self.state().cluster_version() < JUDGE_SINCE;
        if is_too_new || result.bytes() > input.result_bytes() + SIGNAL_BYTES {
            result = JobResult::failed("its agent reported a result that does not fit the job");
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
        for job in &expired {
            self.push_job(
                &mut Cause::leader(),
                &job.id,
                &job.name,
                JobEvent::Deleted,
                "its result has expired",
            );
        }
        self.release_results(&Cause::leader(), &expired);
    }

    /// The results of deleted jobs stop counting towards the quota. Their inputs stay for further jobs.
    fn release_results(&mut self, cause: &Cause, deleted: &[Job]) {
        let mut released = BTreeMap::<_, BTreeSet<_>>::new();
        for Job { name, progress, .. } in deleted {
            let JobProgress::Finished(_, result) = progress else { continue };
            let blobs = result.details.iter().flat_map(|details| details.blobs.iter().copied());
            let stored = blobs.filter(|digest| self.state().blob(&name.namespace, *digest).is_some());
            released.entry(&name.namespace).or_default().extend(stored);
        }
        for (namespace, blobs) in released {
            self.release_blobs(&mut cause.consequence(), namespace, &blobs);
        }
    }
}

/// Cases run on the host's kernel, and see only the root file system of their sandbox.
fn check_can_run_cases(spec: &SharedSpec) -> Result<(), Rejection> {
    if !spec.job_needs.is_some_and(JobNeeds::has_cases) {
        return Ok(());
    }
    if spec.image.is_empty() {
        return Err(Rejection::invalid(
            "sandbox.image",
            "compile and cases need an image, or a template with one",
        ));
    }
    if let Some(class) = spec.runtime_class.as_ref().filter(|class| *class != "runc") {
        let rule = format!("compile and cases need the default class runc, not {class}");
        return Err(Rejection::invalid("sandbox.runtime_class", rule));
    }
    if spec.mounts().iter().any(|mount| mount.kind != VolumeKind::Disk) {
        return Err(Rejection::invalid(
            "sandbox.volumes",
            "compile and cases cannot use volumes or a home; use blobs",
        ));
    }
    Ok(())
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
