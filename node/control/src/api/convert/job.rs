//! Jobs: decoding their requests and results, and encoding them.

use prost_types::Duration as WireDuration;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Actor, Blob, Command, Job, JobCommand, JobFile, JobInput, JobProgress, JobResult, Phase, Rejection,
    Request, SandboxId, State, Verdict, check_job,
};

use super::lifecycle::nanos_of;
use super::{Fields, Retention, create};
use crate::wire::{PAUSE, duration};

const DEFAULT_TIME_LIMIT: i64 = 60_000_000_000;
const DEFAULT_RETENTION: i64 = 3_600_000_000_000;
const DEFAULT_OUTPUT_LIMIT: u32 = 64 * 1024;

/// Decodes a submit whose secrets are sealed.
pub(crate) fn submit(
    wire: v1::SubmitJobRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    fields.size(&wire);
    let mut caller = retention.caller_id(&mut fields, &wire.request_id);
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let mut own = Fields::default();
    let sandbox = sandbox(&mut own, wire.sandbox.unwrap_or_default());
    let mut sandbox = Box::new(create::what(&mut own, sandbox, caller.id.clone()));
    sandbox.spec.name.namespace = namespace;
    fields.take_in("sandbox.", own);
    let input = input(wire.task.unwrap_or_default());
    let retention = nanos_or(wire.retention, DEFAULT_RETENTION);
    fields.check(check_job(&input, retention));
    // A repeated request must find the job for as long as its result is kept.
    caller.retention = caller.retention.max(retention);
    let command = JobCommand::Submit { sandbox, input: input.into(), retention };
    fields.done().map(|()| Request { actor, id: Some(caller), command: Command::Job(Box::new(command)) })
}

/// Completes the create of a job's sandbox.
fn sandbox(fields: &mut Fields, mut wire: v1::CreateSandboxRequest) -> v1::CreateSandboxRequest {
    for (field, is_set) in [
        ("request_id", !wire.request_id.is_empty()),
        ("namespace", !wire.namespace.is_empty()),
        ("name", !wire.name.is_empty()),
        ("command", !wire.command.is_empty()),
        ("args", !wire.args.is_empty()),
        ("mode", wire.mode != 0),
        ("expiry", wire.expiry.is_some()),
        ("failure_policy", wire.failure_policy != 0),
        ("idle", wire.idle.is_some()),
    ] {
        fields.require(!is_set, field, "cannot be set for a job");
    }
    if wire.template.is_empty() {
        wire.command = vec![PAUSE.to_owned()];
    }
    v1::CreateSandboxRequest { name: "job".to_owned(), wait_for_capacity: true, ..wire }
}

fn input(wire: v1::JobTask) -> JobInput {
    let file = |wire: v1::JobFile| {
        let mut file = JobFile::default();
        (file.path, file.content, file.executable) = (wire.path, Blob(wire.content.into()), wire.executable);
        file
    };
    let mut input = JobInput::default();
    (input.command, input.user, input.stdin) = (wire.command, wire.user, Blob(wire.stdin.into()));
    input.files = wire.files.into_iter().map(file).collect();
    input.time_limit = nanos_or(wire.time_limit, DEFAULT_TIME_LIMIT);
    input.output_limit = if wire.output_limit == 0 { DEFAULT_OUTPUT_LIMIT } else { wire.output_limit };
    input
}

/// A malformed duration becomes a value that no limit allows.
pub(super) fn nanos_or(wire: Option<WireDuration>, default: i64) -> i64 {
    wire.map_or(default, |wire| nanos_of(&wire).unwrap_or(-1))
}

pub(crate) fn delete(
    wire: &v1::DeleteJobRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    fields.done()?;
    let command = JobCommand::Delete { namespace, id: job_id(&wire.job_id)? };
    Ok(Request { actor, id: Some(caller), command: Command::Job(Box::new(command)) })
}

pub(crate) fn job_id(text: &str) -> Result<SandboxId, Rejection> {
    text.parse().map_err(|_| Rejection::invalid("job_id", "must be the id of a job"))
}

/// The task for a job's agent.
pub(crate) fn task(input: &JobInput) -> v1::JobTask {
    let file = |file: &JobFile| v1::JobFile {
        path: file.path.clone(),
        content: file.content.0.clone().into(),
        executable: file.executable,
    };
    v1::JobTask {
        command: input.command.clone(),
        stdin: input.stdin.0.clone().into(),
        files: input.files.iter().map(file).collect(),
        time_limit: Some(duration(input.time_limit)),
        output_limit: input.output_limit,
        user: input.user.clone(),
    }
}

/// Decodes what an agent has reported. The decider bounds its sizes.
pub(crate) fn result(wire: v1::JobResult) -> JobResult {
    let nanos = |time: Option<WireDuration>| nanos_of(&time?).filter(|nanos| *nanos >= 0);
    let mut result = JobResult::default();
    result.verdict = match wire.status() {
        v1::JobStatus::Exited => Verdict::Exited,
        v1::JobStatus::TimeLimit => Verdict::TimeLimit,
        v1::JobStatus::MemoryLimit => Verdict::MemoryLimit,
        _ => Verdict::Failed,
    };
    (result.exit_code, result.peak_memory, result.error) =
        (wire.exit_code, wire.peak_memory_bytes, wire.error);
    (result.stdout, result.stdout_truncated) = (Blob(wire.stdout.into()), wire.stdout_truncated);
    (result.stderr, result.stderr_truncated) = (Blob(wire.stderr.into()), wire.stderr_truncated);
    (result.wall_time, result.cpu_time) = (nanos(wire.wall_time), nanos(wire.cpu_time));
    result
}

/// Encodes a job of `state`.
pub(crate) fn job(job: &Job, state: &State) -> v1::Job {
    let wire = v1::Job {
        job_id: job.id.to_string(),
        namespace: job.name.namespace.to_string(),
        create_time: job.created.0,
        expire_time: job.expires().map_or(0, |time| time.0),
        ..v1::Job::default()
    };
    let JobProgress::Finished(time, result) = &job.progress else {
        return match state.sandbox(&job.id).filter(|sandbox| sandbox.status.phase == Phase::Pending) {
            Some(waiting) => v1::Job {
                status: v1::JobStatus::Waiting.into(),
                reason: waiting.status.reason.clone(),
                ..wire
            },
            None => v1::Job { status: v1::JobStatus::Running.into(), ..wire },
        };
    };
    let status = match result.verdict {
        Verdict::Exited => v1::JobStatus::Exited,
        Verdict::TimeLimit => v1::JobStatus::TimeLimit,
        Verdict::MemoryLimit => v1::JobStatus::MemoryLimit,
        _ => v1::JobStatus::Failed,
    };
    let result = v1::JobResult {
        status: status.into(),
        exit_code: result.exit_code,
        stdout: result.stdout.0.clone().into(),
        stderr: result.stderr.0.clone().into(),
        stdout_truncated: result.stdout_truncated,
        stderr_truncated: result.stderr_truncated,
        wall_time: result.wall_time.map(duration),
        cpu_time: result.cpu_time.map(duration),
        peak_memory_bytes: result.peak_memory,
        error: result.error.clone(),
    };
    v1::Job {
        status: status.into(),
        reason: result.error.clone(),
        result: Some(result),
        finish_time: time.0,
        ..wire
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::testing::RETENTION;

    #[test]
    fn a_submit_is_remembered_for_as_long_as_its_result() {
        let task = Some(v1::JobTask { command: vec!["true".into()], ..Default::default() });
        let retention = Some(WireDuration { seconds: 86_400, nanos: 0 });
        let wire = v1::SubmitJobRequest { request_id: "a".into(), task, retention, ..Default::default() };
        let request = submit(wire, Actor::Leader, &RETENTION).unwrap();
        assert_eq!(request.id.unwrap().retention, 86_400_000_000_000);
    }
}
