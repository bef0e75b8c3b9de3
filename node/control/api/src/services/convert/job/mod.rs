//! Jobs: decoding their requests and results, and encoding them.

mod judging;
mod options;

use std::mem::take;

use prost::Message;
use prost_types::Duration as WireDuration;
use sandkeeper_control_wire::{PAUSE, duration};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    Actor, Blob, Command, Job, JobCallback, JobCommand, JobFile, JobInput, JobProgress, JobResult, Payload,
    Phase, Rejection, Request, SandboxId, State, Verdict, check_job,
};
use sandkeeper_vocabulary::nanos::HOUR;

use super::durations::{nanos_of, nanos_or};
use super::sandbox::create;
use super::{Fields, Retention};
use crate::services::convert::access;

const DEFAULT_RETENTION: i64 = HOUR;
const VERDICTS: [(Verdict, v1::JobStatus); 5] = [
    (Verdict::Exited, v1::JobStatus::Exited),
    (Verdict::TimeLimit, v1::JobStatus::TimeLimit),
    (Verdict::MemoryLimit, v1::JobStatus::MemoryLimit),
    (Verdict::OutputLimit, v1::JobStatus::OutputLimit),
    (Verdict::CompileError, v1::JobStatus::CompileError),
];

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
    let mut sandbox = Box::new(create::decode(&mut own, sandbox, caller.id.clone()));
    sandbox.spec.name.namespace = namespace;
    fields.merge("sandbox.", own);
    let mut input = input(&mut fields, wire.task.unwrap_or_default());
    input.note = options::note(&mut fields, wire.tag, wire.attachment.as_ref()).map(Into::into);
    input.callback = (!wire.callback_url.is_empty()).then(|| JobCallback::new(wire.callback_url).into());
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

fn input(fields: &mut Fields, mut wire: v1::JobTask) -> JobInput {
    let file = |wire: v1::JobFile| {
        let mut file = JobFile::default();
        file.path = wire.path;
        file.content = Blob(wire.content.into());
        file.executable = wire.executable;
        file
    };
    let mut input = JobInput::default();
    options::fill_defaults(&mut wire);
    input.command = take(&mut wire.command);
    input.user.clone_from(&wire.user);
    input.time_limit = nanos_or(wire.time_limit, 0);
    input.output_limit = wire.output_limit;
    if options::are_needed(&wire) {
        input.options = Some(options::decode(fields, wire).into());
    } else {
        input.stdin = Blob(wire.stdin.into());
        input.files = wire.files.into_iter().map(file).collect();
    }
    input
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
        blob: None,
    };
    if let Some(options) = &input.options {
        let mut task = v1::JobTask {
            command: input.command.clone(),
            run_memory_limit: options.memory.map_or(0, |memory| memory.command),
            max_result_bytes: options.result_bytes,
            ..decoded(&options.task)
        };
        // A linked case is stored without its data, and the agent gets a copy.
        for (link, first) in task.links().collect::<Vec<_>>() {
            let v1::JobCase { stdin, expected_output, .. } = task.cases[first].clone();
            task.cases[link].stdin = stdin;
            task.cases[link].expected_output = expected_output;
        }
        return task;
    }
    v1::JobTask {
        command: input.command.clone(),
        stdin: input.stdin.0.clone().into(),
        files: input.files.iter().map(file).collect(),
        time_limit: Some(duration(input.time_limit)),
        output_limit: input.output_limit,
        user: input.user.clone(),
        ..v1::JobTask::default()
    }
}

/// A control node has encoded the payload, so it is well-formed.
fn decoded<T: Message + Default>(payload: &Payload) -> T {
    T::decode(payload.encoded.0.as_slice()).unwrap_or_default()
}

/// Decodes what an agent has reported. The decider bounds its sizes.
pub(crate) fn result(mut wire: v1::JobResult) -> JobResult {
    let nanos = |time: Option<WireDuration>| nanos_of(&time?).filter(|nanos| *nanos >= 0);
    let mut result = JobResult::default();
    let status = take(&mut wire.status);
    result.verdict = VERDICTS
        .iter()
        .find(|(_, wire)| *wire as i32 == status)
        .map_or(Verdict::Failed, |(verdict, _)| *verdict);
    result.exit_code = wire.exit_code.take();
    result.peak_memory = wire.peak_memory_bytes.take();
    result.stdout = Blob(take(&mut wire.stdout).into());
    result.stderr = Blob(take(&mut wire.stderr).into());
    result.stdout_truncated = take(&mut wire.stdout_truncated);
    result.stderr_truncated = take(&mut wire.stderr_truncated);
    result.wall_time = nanos(wire.wall_time.take());
    result.cpu_time = nanos(wire.cpu_time.take());
    result.error = take(&mut wire.error);
    let blobs = wire.full_result.iter().filter_map(|blob| blob.digest.parse().ok()).collect();
    // The fields above were taken out of `wire`. What remains is stored as it is.
    result.details = (wire.encoded_len() > 0).then(|| Payload::new(wire.encode_to_vec(), blobs));
    result
}

/// Encodes a job of `state`.
pub(crate) fn job(job: &Job, state: &State) -> v1::Job {
    let attachment = job.note.as_ref().map(|note| &note.attachment);
    let wire = v1::Job {
        job_id: job.id.to_string(),
        owner: job.owner.as_ref().map(access::owner),
        namespace: job.name.namespace.to_string(),
        create_time: job.created.0,
        expire_time: job.expires().map_or(0, |time| time.0),
        tag: job.note.as_ref().map_or_default(|note| note.tag.clone()),
        attachment: attachment.filter(|payload| !payload.encoded.0.is_empty()).map(decoded),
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
    let status = VERDICTS
        .iter()
        .find(|(verdict, _)| *verdict == result.verdict)
        .map_or(v1::JobStatus::Failed, |(_, wire)| *wire);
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
        ..result.details.as_ref().map_or_default(decoded)
    };
    v1::Job {
        status: status.into(),
        reason: result.error.clone(),
        result: Some(result),
        finish_time: time.0,
        ..wire
    }
}

/// Like [`job`], without the bulky fields.
pub(crate) fn listed(found: &Job, state: &State) -> v1::Job {
    let mut wire = v1::Job { attachment: None, ..job(found, state) };
    if let Some(result) = &mut wire.result {
        result.stdout.clear();
        result.stderr.clear();
        result.files.clear();
        result.cases.clear();
        result.compile = None;
        result.groups.clear();
    }
    wire
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::testing::RETENTION;

    #[test]
    fn a_submit_is_remembered_for_as_long_as_its_result() {
        let task = Some(v1::JobTask { command: vec!["true".into()], ..Default::default() });
        let retention = Some(WireDuration { seconds: 86_400, nanos: 0 });
        let wire = v1::SubmitJobRequest { request_id: "a".into(), task, retention, ..Default::default() };
        let request = submit(wire, Actor::Leader, &RETENTION).unwrap();
        assert_eq!(request.id.unwrap().retention, 86_400_000_000_000);
    }
}
