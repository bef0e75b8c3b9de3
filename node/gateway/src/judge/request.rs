//! The JSON that describes a new job. The cluster checks the limits.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Bytes, ClientError, FieldViolation, parse_size, v1};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::error::ApiError;
use crate::extract::Seconds;
use crate::rest::{Egress, SandboxOptions};

/// A smaller memory limit is most likely a number without its unit.
const MIN_MEMORY_BYTES: u64 = 1 << 20;
/// The fields of the gRPC request whose names differ in JSON, apart from their prefix.
const RENAMED: [(&str, &str); 7] = [
    ("resources.memory_bytes", "memory_limit"),
    ("resources.cpu_millis", "cpu_millis"),
    ("capacity_timeout", "queue_timeout"),
    ("pool_ref", "pool"),
    ("request_id", "Idempotency-Key"),
    ("job_id", "id"),
    ("task", "body"),
];

/// A new job. Its command, stdin and files may have 512 KiB together.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JobRequest {
    /// Runs the job in a sandbox of this template.
    template: Option<String>,
    /// Runs the job in a container of this image. Without a template or an image, it runs a program of an agent's host.
    image: Option<String>,
    command: JobCommand,
    stdin: Option<JobInput>,
    /// At most 64 files by their paths, which may be relative to the working directory.
    files: Option<BTreeMap<String, JobFile>>,
    /// The wall-clock time after which the command is killed: from 1 ms to 1 hour. Defaults to 60 seconds.
    time_limit: Option<Seconds>,
    memory_limit: Option<MemoryLimit>,
    /// How many bytes of stdout, and of stderr, are kept. Defaults to 65,536.
    #[schema(minimum = 1, maximum = 262_144)]
    output_limit: Option<u32>,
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

/// A script for `/bin/sh -c`, or a program and its arguments.
#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a shell command, or an array with a program and its arguments")]
enum JobCommand {
    Shell(String),
    Words(Vec<String>),
}

/// The whole standard input.
#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = r#"must be text, or {"base64": "..."}"#)]
enum JobInput {
    Text(String),
    Binary(BinaryJobInput),
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BinaryJobInput {
    base64: String,
}

/// The text of a file, or its description.
#[derive(Deserialize, ToSchema)]
#[serde(
    untagged,
    expecting = "must be text, or an object with `text` or `base64`, and optionally `executable`"
)]
enum JobFile {
    Text(String),
    Described(DescribedJobFile),
}

/// Exactly one of `text` and `base64` is required.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DescribedJobFile {
    text: Option<String>,
    base64: Option<String>,
    #[serde(default)]
    executable: bool,
}

/// A number of bytes, or a size such as `256MiB`. Defaults to the template's limit, or to none.
#[derive(Deserialize, ToSchema)]
#[serde(untagged, expecting = r#"must be a number of bytes, or a size such as "256MiB""#)]
enum MemoryLimit {
    Count(u64),
    Text(String),
}

/// Defaults to the template's network, and for an image to `none`, or with egress rules to `bridge`.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum JobNetwork {
    None,
    Bridge,
    Host,
}

impl JobRequest {
    pub(super) fn into_submit(
        self,
        request_id: String,
        namespace: String,
    ) -> Result<v1::SubmitJobRequest, ApiError> {
        let (template, image) = (self.template.unwrap_or_default(), self.image.unwrap_or_default());
        if !template.is_empty() && !image.is_empty() {
            return Err(ApiError::invalid("image", "cannot be combined with `template`"));
        }
        if self.output_limit == Some(0) {
            return Err(ApiError::invalid("output_limit", "must be at least 1"));
        }
        let options = self.options.map(|options| options.0);
        let has_rules = self.egress.is_some()
            || options
                .iter()
                .any(|options| !options.egress_deny.is_empty() || !options.egress_headers.is_empty());
        let network = match self.network {
            None if image.is_empty() => v1::NetworkMode::Unspecified,
            None if has_rules => v1::NetworkMode::Bridge,
            None | Some(JobNetwork::None) => v1::NetworkMode::None,
            Some(JobNetwork::Bridge) => v1::NetworkMode::Bridge,
            Some(JobNetwork::Host) => v1::NetworkMode::Host,
        };
        let resources = v1::Resources {
            cpu_millis: self.cpu_millis.map(i64::from),
            memory_bytes: self.memory_limit.map(MemoryLimit::into_bytes).transpose()?,
        };
        let sandbox = v1::CreateSandboxRequest {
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
        let files = self.files.into_iter().flatten().map(|(path, file)| file.at(path));
        let task = v1::JobTask {
            command: match self.command {
                JobCommand::Shell(script) if script.trim().is_empty() => Vec::new(),
                JobCommand::Shell(script) => vec!["/bin/sh".to_owned(), "-c".to_owned(), script],
                JobCommand::Words(words) => words,
            },
            stdin: match self.stdin {
                None => Bytes::new(),
                Some(JobInput::Text(text)) => text.into(),
                Some(JobInput::Binary(binary)) => decode("stdin.base64", &binary.base64)?,
            },
            files: files.collect::<Result<_, _>>()?,
            time_limit: self.time_limit.map(Into::into),
            output_limit: self.output_limit.unwrap_or(0),
            user: self.user.unwrap_or_default(),
        };
        let retention = self.retention.map(Into::into);
        Ok(v1::SubmitJobRequest {
            request_id,
            namespace,
            sandbox: Some(sandbox),
            task: Some(task),
            retention,
        })
    }
}

impl JobFile {
    fn at(self, path: String) -> Result<v1::JobFile, ApiError> {
        let DescribedJobFile { text, base64, executable } = match self {
            Self::Text(text) => DescribedJobFile { text: Some(text), base64: None, executable: false },
            Self::Described(described) => described,
        };
        let content = match (text, base64) {
            (Some(text), None) => text.into(),
            (None, Some(encoded)) => decode(&format!("files.{path}.base64"), &encoded)?,
            _ => {
                return Err(ApiError::invalid(
                    &format!("files.{path}"),
                    "must have either `text` or `base64`",
                ));
            }
        };
        Ok(v1::JobFile { path, content, executable })
    }
}

impl MemoryLimit {
    fn into_bytes(self) -> Result<i64, ApiError> {
        let invalid = |problem: String| ApiError::invalid("memory_limit", problem);
        let bytes = match self {
            Self::Count(bytes) => bytes,
            Self::Text(text) => parse_size(&text).map_err(invalid)?,
        };
        if bytes < MIN_MEMORY_BYTES {
            return Err(invalid(format!("{bytes} bytes is less than 1 MiB; give a unit, as in \"256MiB\"")));
        }
        bytes.try_into().map_err(|_| invalid("is too large".to_owned()))
    }
}

/// Accepts the line breaks that the `base64` program writes.
fn decode(field: &str, encoded: &str) -> Result<Bytes, ApiError> {
    let decoded = STANDARD.decode(encoded.replace(['\r', '\n'], ""));
    decoded.map(Bytes::from).map_err(|error| ApiError::invalid(field, format_args!("is not base64: {error}")))
}

/// Converts an error of the cluster, and names its fields as the caller wrote them.
pub(super) fn with_own_field_names(error: ClientError) -> ApiError {
    let violations = error.refusal().map(|refusal| refusal.violations.clone()).unwrap_or_default();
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
