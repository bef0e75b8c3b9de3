//! The sandbox spec flags that `create` and `run` share, and the request built from them.

pub mod egress;
pub mod lifecycle;
pub mod mounts;
pub mod secret_env;

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use sandkeeper_client::v1;

use crate::{preview_origins, previews};
use egress::EgressArgs;
use lifecycle::LifecycleArgs;
use mounts::MountArgs;
use sandkeeper_cli_base::durations::{proto_duration, whole_seconds};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;

/// A STRONG create waits for the workload to start, which may include pulling an image.
pub const STRONG_DEADLINE: Duration = Duration::from_mins(2);
/// The server's default for how long a sandbox waits for capacity (sandbox.proto).
pub const DEFAULT_CAPACITY_TIMEOUT: Duration = Duration::from_hours(1);

/// The flags that describe one sandbox.
#[derive(Args, Debug)]
#[group(id = "one", multiple = true)]
pub struct SpecArgs {
    /// Create the sandbox from this template; the other flags override it. A warm instance is claimed if they set only
    /// labels, variables, the TTL, the failure policy, the idle timeout, --on-expiry and egress rules
    #[arg(long, value_name = "[NAMESPACE/]NAME", value_parser = parse::template)]
    template: Option<v1::TemplateRef>,
    /// Container image to run
    #[arg(long, default_value = "", hide_default_value = true)]
    image: String,
    /// Runtime class, such as gvisor. The sandbox is placed only on an agent that has this class [default: the label
    /// runtime-class if the sandbox has an image, otherwise the agent's default]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    runtime_class: Option<String>,
    /// Environment variable for the workload; repeatable
    #[arg(long = "env", short = 'e', value_name = "KEY=VALUE", value_parser = parse::pair)]
    envs: Vec<(String, String)>,
    /// Like --env, with the value of your own variable SOURCE [default: KEY]; repeatable
    #[arg(long, value_name = "KEY[=SOURCE]", value_parser = parse::own_variable)]
    env_from: Vec<(String, String)>,
    /// CPU limit, such as 500m, 0.5 or 2 [default: no limit]
    #[arg(long, value_parser = parse::cpu)]
    cpu: Option<u64>,
    /// Memory limit, such as 64MiB or 1GiB [default: no limit]
    #[arg(long, value_parser = parse::size)]
    memory: Option<u64>,
    /// Terminate the sandbox this long after its creation, including time spent waiting for capacity or an image
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Sandbox label; repeatable
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Let anybody open the preview of this port at a gateway, without a token; repeatable
    #[arg(long = "public-port", value_name = "PORT", value_parser = previews::public_port)]
    public_ports: Vec<u16>,
    /// Let pages of this origin embed and call the sandbox's previews, such as `https://app.example.com`; repeatable
    #[arg(long = "preview-origin", value_name = "ORIGIN", value_parser = preview_origins::origin)]
    preview_origins: Vec<String>,
    /// Make previews present this host to the sandbox's servers, such as `localhost` for Vite or JupyterLab
    #[arg(long, value_name = "HOST", value_parser = preview_origins::host)]
    preview_host: Option<String>,
    /// Agent pool to place the sandbox in [default: default]
    #[arg(long, default_value = "", hide_default_value = true)]
    pool: String,
    /// Place the sandbox only on an agent with these labels, separated by commas; repeatable
    #[arg(long = "agent-label", value_name = "KEY=VALUE")]
    agent_labels: Vec<String>,
    /// Working directory of the workload [default: the image's, or a new empty directory if there is no image]
    #[arg(long, value_name = "DIR", default_value = "", hide_default_value = true)]
    working_dir: String,
    /// What to do when the sandbox fails or its agent is lost [default: manual]
    #[arg(long, value_enum)]
    failure_policy: Option<FailurePolicy>,
    /// With auto-recreate: time to wait before restarting the sandbox [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    recovery_timeout: Option<Duration>,
    /// Wait for capacity instead of failing when there is none
    #[arg(long)]
    wait_for_capacity: bool,
    /// Stop waiting for capacity after this time [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "wait_for_capacity")]
    capacity_timeout: Option<Duration>,
    /// Command to run, with its arguments
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

/// When a create returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Return once the sandbox is assigned to an agent
    #[default]
    Fast,
    /// Return once the sandbox is running
    Strong,
}

/// What to do when a sandbox fails or its agent is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailurePolicy {
    /// Leave the sandbox LOST or FAILED until you act
    Manual,
    /// Restart the sandbox, including after a nonzero exit code, with no limit on restarts
    AutoRecreate,
}

impl FailurePolicy {
    /// The API's value.
    pub fn to_wire(self) -> v1::FailurePolicy {
        match self {
            Self::Manual => v1::FailurePolicy::Manual,
            Self::AutoRecreate => v1::FailurePolicy::AutoRecreate,
        }
    }
}

impl SpecArgs {
    /// Whether the sandbox is created from a template.
    pub fn has_template(&self) -> bool {
        self.template.is_some()
    }

    /// How long the sandbox may wait for capacity.
    pub fn capacity_wait(&self) -> Duration {
        let timeout = self.capacity_timeout.unwrap_or(DEFAULT_CAPACITY_TIMEOUT);
        if self.wait_for_capacity { timeout } else { Duration::ZERO }
    }
}

/// Completes the request of [`given`]. A create from a template is always STRONG, and has no defaults of its own.
pub fn request(
    name: String,
    mode: Mode,
    given: v1::CreateSandboxRequest,
    request_id: String,
    namespace: String,
) -> v1::CreateSandboxRequest {
    let mut request = v1::CreateSandboxRequest { request_id, namespace, name, ..given };
    let is_plain = request.template.is_empty();
    request.set_mode(if is_plain && mode == Mode::Fast { v1::Mode::Fast } else { v1::Mode::Strong });
    if is_plain && request.failure_policy() == v1::FailurePolicy::Unspecified {
        request.set_failure_policy(v1::FailurePolicy::Manual);
    }
    request
}

/// A request with only the fields that the flags set.
pub fn given(
    args: SpecArgs,
    life: LifecycleArgs,
    egress: &EgressArgs,
    mounts: MountArgs,
) -> Result<v1::CreateSandboxRequest, CliError> {
    let template = args.template.unwrap_or_default();
    let mut request = v1::CreateSandboxRequest {
        template: template.name,
        template_namespace: template.namespace,
        image: args.image,
        runtime_class: args.runtime_class.unwrap_or_default(),
        command: args.command,
        args: Vec::new(),
        envs: args.env_from.into_iter().chain(args.envs).collect(),
        working_dir: args.working_dir,
        resources: resources(args.cpu, args.memory)?,
        pool_ref: args.pool,
        labels: previews::add_labels(
            crate::labels::to_set("--label", &args.labels)?,
            &previews::options(args.public_ports, args.preview_origins, args.preview_host),
        )?,
        failure_policy: args.failure_policy.map_or(0, |policy| policy.to_wire().into()),
        recovery_timeout_seconds: whole_seconds("--recovery-timeout", args.recovery_timeout)?,
        wait_for_capacity: args.wait_for_capacity,
        agent_selector: crate::labels::to_require("--agent-label", &args.agent_labels)?,
        capacity_timeout: args
            .capacity_timeout
            .map(|time| proto_duration("--capacity-timeout", time))
            .transpose()?,
        expiry: args
            .ttl
            .map(|ttl| proto_duration("--ttl", ttl).map(v1::create_sandbox_request::Expiry::Ttl))
            .transpose()?,
        ..v1::CreateSandboxRequest::default()
    };
    life.fill(&mut request)?;
    egress.fill(&mut request);
    mounts.fill(&mut request);
    Ok(request)
}

/// Reports whether a sandbox from a template was warm.
pub fn origin(sandbox: &v1::Sandbox) -> String {
    let v1::Sandbox { name, template, .. } = sandbox;
    if sandbox.claimed {
        format!("{name} claimed a warm instance of template {template}.")
    } else if sandbox.volumes.iter().any(|volume| volume.kind() == v1::VolumeKind::Machine) {
        // It may have booted, or been restored from the golden snapshot.
        format!("{name} started from template {template}, without a warm instance.")
    } else {
        format!("{name} started cold from template {template}.")
    }
}

/// The limits of `--cpu` and `--memory`, if either is set.
pub fn resources(cpu: Option<u64>, memory: Option<u64>) -> Result<Option<v1::Resources>, CliError> {
    let resources = v1::Resources {
        cpu_millis: cpu.map(|millis| amount("--cpu", millis)).transpose()?,
        memory_bytes: memory.map(|bytes| amount("--memory", bytes)).transpose()?,
    };
    Ok((resources != v1::Resources::default()).then_some(resources))
}

fn amount(flag: &str, value: u64) -> Result<i64, CliError> {
    i64::try_from(value).map_err(|_| CliError::Usage(format!("{flag} is too large")))
}
