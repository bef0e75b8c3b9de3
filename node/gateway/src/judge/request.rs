//! The JSON that describes a new job. The cluster checks the limits.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use sandkeeper_client::{ClientError, FieldViolation, split_template, v1};
use serde::Deserialize;

use super::cases::{CaseGroup, Comparison, JobCase, JobCompile, JobProgram};
use super::values::{self, ByteSize, JobCommand, JobData};
use crate::error::ApiError;
use crate::request::extract::Seconds;
use crate::rest::{Egress, SandboxOptions};

/// The fields of the gRPC request whose names differ in JSON, apart from their prefix.
const RENAMED: [(&str, &str); 8] = [
    ("stdin_blob", "stdin"),
    ("resources.memory_bytes", "memory_limit"),
    ("resources.cpu_millis", "cpu_millis"),
    ("capacity_timeout", "queue_timeout"),
    ("pool_ref", "pool"),
    ("request_id", "Idempotency-Key"),
    ("job_id", "id"),
    ("task", "body"),
];

/// A new job. The body may have a fifth of the gateway's `max_body_memory`: 32 MiB by default. More than 512 KiB of data
/// needs a volume store. `compile` and `cases` need the runtime `oci`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct JobRequest {
    /// Runs the job in a sandbox of this template, which is `NAMESPACE/NAME` for a shared one.
    template: Option<String>,
    /// Runs the job in a container of this image. Without a template or an image, it runs a program of an agent's host.
    image: Option<String>,
    command: JobCommand,
    /// The whole standard input. Excludes `cases`.
    stdin: Option<JobData>,
    /// At most 1,024 files by their paths, which may be relative to the working directory.
    files: Option<BTreeMap<String, JobData>>,
    /// The wall-clock time after which the command is killed: from 1 ms to 1 hour. Defaults to 60 seconds, or to 1 second
    /// more than 3 times `cpu_time_limit`.
    time_limit: Option<Seconds>,
    /// User plus system time of all processes: from 1 ms to 1 hour.
    cpu_time_limit: Option<Seconds>,
    /// Defaults to the template's limit. Otherwise there is none, or 256 MiB with `compile` or `cases`.
    memory_limit: Option<ByteSize>,
    /// Defaults to the memory limit.
    stack_limit: Option<ByteSize>,
    /// Processes and threads. Defaults to the agent's limit, or to 256 with `compile` or `cases`.
    #[cfg_attr(test, schema(value_type = Option<u32>, minimum = 1))]
    process_limit: Option<NonZeroU32>,
    /// The size of each file that the command writes.
    file_size_limit: Option<ByteSize>,
    /// How much of stdout, and of stderr, is kept: at most 16 MiB. Defaults to 64 KiB, or to 1 KiB for cases.
    output_limit: Option<ByteSize>,
    /// The command is killed when stdout and stderr together exceed this: at most 1 GiB. Defaults to no limit, or to 128 MiB
    /// with `compile` or `cases`.
    max_output: Option<ByteSize>,
    /// Each run waits for a CPU that no other pinned run has. `time_limit` must be at most 5 minutes.
    pin_cpu: Option<bool>,
    /// Up to 64 paths of files that are returned after the command, or after each case.
    collect: Option<Vec<String>>,
    compile: Option<JobCompile>,
    /// From 1 to 1,000 runs of the command. The limits apply to each.
    cases: Option<Vec<JobCase>>,
    /// Skips the cases after the first that is not accepted.
    stop_on_failure: Option<bool>,
    comparison: Option<Comparison>,
    /// For `tokens`: two numbers are equal if their absolute or relative difference is at most this.
    tolerance: Option<f64>,
    /// The comparison does not distinguish ASCII letters by their case.
    ignore_case: Option<bool>,
    /// Up to 256 groups of cases.
    groups: Option<Vec<CaseGroup>>,
    /// The name of a file in the working directory that has a case's input. Standard input is then empty.
    input_file: Option<String>,
    /// The name of a file there that is judged and returned as `stdout`. Standard output then goes to `stderr`.
    output_file: Option<String>,
    /// Replaces the comparison.
    checker: Option<JobProgram>,
    /// Its standard input and output are joined to those of the command.
    interactor: Option<JobProgram>,
    /// Up to 63 bytes by which `GET /sandbox/jobs` selects jobs.
    tag: Option<String>,
    /// The CPU limit, in thousandths of a CPU.
    cpu_millis: Option<u32>,
    envs: Option<BTreeMap<String, String>>,
    working_dir: Option<String>,
    /// Who runs the command and owns the files: USER, UID or UID:GID. Only for containers.
    user: Option<String>,
    network: Option<JobNetwork>,
    egress: Option<Egress>,
    /// Such as `egress_deny` and `egress_headers`.
    options: Option<SandboxOptions>,
    /// The pool of agents. Defaults to `default`.
    pool: Option<String>,
    /// For example `gvisor`.
    runtime_class: Option<String>,
    /// The job fails if it has waited this long for capacity. Defaults to 1 hour.
    queue_timeout: Option<Seconds>,
    /// How long the result is kept: from 1 second to 24 hours. Defaults to 1 hour.
    retention: Option<Seconds>,
}

/// Defaults to the template's network, and for an image to `none`, or with egress rules to `bridge`.
#[derive(Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum JobNetwork {
    None,
    Bridge,
    Host,
}

impl JobRequest {
    pub(super) fn into_submit(self) -> Result<v1::SubmitJobRequest, ApiError> {
        let template = self.template.unwrap_or_default();
        let image = self.image.unwrap_or_default();
        if !template.is_empty() && !image.is_empty() {
            return Err(ApiError::invalid("image", "cannot be combined with `template`"));
        }
        if self.cases.as_ref().is_some_and(Vec::is_empty) {
            return Err(ApiError::invalid("cases", "must not be empty"));
        }
        let options = self.options.map(|options| options.0);
        let has_rules = self.egress.is_some()
            || options
                .iter()
                .any(|options| !options.egress_deny.is_empty() || !options.egress_headers.is_empty());
        let network = match self.network {
            None if image.is_empty() => v1::NetworkMode::Unspecified,
            // Egress rules show that the job is meant to have a network.
            None if has_rules => v1::NetworkMode::Bridge,
            None | Some(JobNetwork::None) => v1::NetworkMode::None,
            Some(JobNetwork::Bridge) => v1::NetworkMode::Bridge,
            Some(JobNetwork::Host) => v1::NetworkMode::Host,
        };
        let resources = v1::Resources {
            cpu_millis: self.cpu_millis.map(i64::from),
            memory_bytes: Some(values::memory::<i64>("memory_limit", self.memory_limit)?)
                .filter(|bytes| *bytes > 0),
        };
        let (template_namespace, template) = split_template(&template);
        let sandbox = v1::CreateSandboxRequest {
            template_namespace,
            template,
            image,
            envs: self.envs.into_iter().flatten().collect(),
            working_dir: self.working_dir.unwrap_or_default(),
            resources: Some(resources).filter(|resources| *resources != v1::Resources::default()),
            network: network.into(),
            egress: self.egress.map(Into::into),
            options,
            pool_ref: self.pool.unwrap_or_default(),
            runtime_class: self.runtime_class.unwrap_or_default(),
            capacity_timeout: self.queue_timeout.map(Into::into),
            ..v1::CreateSandboxRequest::default()
        };
        let stdin = values::data("stdin", self.stdin)?.unwrap_or_default();
        let cases = self.cases.into_iter().flatten().enumerate().map(|(index, case)| case.into_wire(index));
        let program =
            |field, given: Option<JobProgram>| given.map(|given| given.into_wire(field)).transpose();
        let task = v1::JobTask {
            command: self.command.into_words(),
            stdin: stdin.content,
            stdin_blob: stdin.blob,
            files: values::files("files", self.files)?,
            user: self.user.unwrap_or_default(),
            time_limit: self.time_limit.map(Into::into),
            cpu_time_limit: self.cpu_time_limit.map(Into::into),
            stack_limit: values::size("stack_limit", self.stack_limit)?,
            process_limit: self.process_limit.map_or(0, NonZeroU32::get),
            file_size_limit: values::size("file_size_limit", self.file_size_limit)?,
            output_limit: values::size("output_limit", self.output_limit)?,
            max_output: values::size("max_output", self.max_output)?,
            pin_cpu: self.pin_cpu.unwrap_or_default(),
            collect: self.collect.unwrap_or_default(),
            compile: self.compile.map(|compile| compile.into_wire("compile")).transpose()?.map(Box::new),
            cases: cases.collect::<Result<_, _>>()?,
            stop_on_failure: self.stop_on_failure.unwrap_or_default(),
            comparison: self.comparison.map_or_default(v1::Comparison::from).into(),
            tolerance: self.tolerance,
            ignore_case: self.ignore_case.unwrap_or_default(),
            groups: self.groups.into_iter().flatten().map(Into::into).collect(),
            input_file: self.input_file.unwrap_or_default(),
            output_file: self.output_file.unwrap_or_default(),
            checker: program("checker", self.checker)?.map(Box::new),
            interactor: program("interactor", self.interactor)?.map(Box::new),
            ..v1::JobTask::default()
        };
        Ok(v1::SubmitJobRequest {
            sandbox: Some(sandbox),
            task: Some(task),
            retention: self.retention.map(Into::into),
            tag: self.tag.unwrap_or_default(),
            ..v1::SubmitJobRequest::default()
        })
    }
}

/// Converts an error of the cluster, and names its fields as the caller wrote them.
pub(super) fn with_own_field_names(error: ClientError) -> ApiError {
    let violations = error.refusal().map_or_default(|refusal| refusal.violations.clone());
    let mut error = ApiError::from(error);
    for FieldViolation { field, .. } in &violations {
        error.message = error.message.replacen(&format!("{field}: "), &format!("{}: ", own_name(field)), 1);
    }
    ApiError { field: violations.first().map(|violation| own_name(&violation.field).to_owned()), ..error }
}

fn own_name(field: &str) -> &str {
    let bare = field.strip_prefix("sandbox.").or_else(|| field.strip_prefix("task.")).unwrap_or(field);
    RENAMED.iter().find(|(theirs, _)| *theirs == bare).map_or(bare, |(_, own)| own)
}
