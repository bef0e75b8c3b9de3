//! The JSON form of a sandbox.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use super::options::SandboxOptions;
use super::owner::Owner;
use super::spec::{Egress, FailurePolicy, IdlePolicy, Mode, Mount, NetworkMode, Probe, Resources};
use super::values::{Time, convert_all, enumeration};
use crate::request::extract::{Json, Seconds};

/// The life cycle phase. A sandbox whose command ended with code 0 is `exited`, and with any other code `failed`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(in crate::rest) enum Phase {
    Pending,
    Allocated,
    Running,
    Suspended,
    Stopping,
    Stopped,
    Terminating,
    Exited,
    Failed,
    Lost,
    Gone,
}

impl Phase {
    /// Each phase with its gRPC phase. `Failed` comes before `Exited`, which shares it.
    const WIRE: [(Self, v1::Phase); 11] = [
        (Self::Pending, v1::Phase::Pending),
        (Self::Allocated, v1::Phase::Allocated),
        (Self::Running, v1::Phase::Running),
        (Self::Suspended, v1::Phase::Suspended),
        (Self::Stopping, v1::Phase::Stopping),
        (Self::Stopped, v1::Phase::Stopped),
        (Self::Terminating, v1::Phase::Terminating),
        (Self::Failed, v1::Phase::Failed),
        (Self::Exited, v1::Phase::Failed),
        (Self::Lost, v1::Phase::Lost),
        (Self::Gone, v1::Phase::Gone),
    ];

    /// None for a phase that only a later release knows.
    pub(in crate::rest) fn from_sandbox(sandbox: &v1::Sandbox) -> Option<Self> {
        let (phase, _) = Self::WIRE.into_iter().find(|(_, wire)| *wire == sandbox.phase())?;
        Some(if phase == Self::Failed && sandbox.exit_code == Some(0) { Self::Exited } else { phase })
    }

    /// The gRPC phases that include all of `phases`.
    pub(in crate::rest) fn to_wire(phases: &[Self]) -> Vec<i32> {
        Self::WIRE
            .into_iter()
            .filter(|(phase, _)| phases.contains(phase))
            .map(|(_, wire)| wire.into())
            .collect()
    }
}

enumeration! {
    /// A `frozen` sandbox stays on its agent. A virtual machine with volumes is `saving`, and then `saved` to them.
    Suspension { Frozen, Saving, Saved }
}

/// A sandbox. `SandboxSpec` describes the fields that are set at creation.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(in crate::rest) struct Sandbox {
    id: String,
    namespace: String,
    name: String,
    owner: Option<Owner>,
    #[cfg_attr(test, schema(required))]
    phase: Option<Phase>,
    /// Why the sandbox is in this phase.
    reason: String,
    exit_code: Option<i32>,
    suspension: Option<Suspension>,
    /// While it has saved memory: the kind of machine that an agent needs to restore it.
    saved_on_machine: String,
    /// It is only frozen, because its memory could not be saved. `reason` says why.
    save_failed: bool,
    /// It has no disk, but a start gives it files that it has written.
    has_kept_files: bool,
    /// Present if a change is recorded, but the sandbox's agent has not confirmed it yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// The revision of the last change. See `expected_revision`.
    revision: u64,
    agent_id: String,
    /// Counts the assignments to an agent.
    generation: u64,
    restart_count: u32,
    /// The `host:port` address of each exposed port.
    endpoints: Vec<String>,
    create_time: Option<Time>,
    /// When the current generation began to run.
    start_time: Option<Time>,
    expire_time: Option<Time>,
    template: String,
    /// A warm instance of the template that nobody has claimed.
    warm: bool,
    /// The instance of the template whose memory the other instances start from.
    golden: bool,
    /// The create claimed a warm instance.
    claimed: bool,
    /// The idle policy has suspended or stopped the sandbox.
    idle_timed_out: bool,
    image: String,
    /// If `image` is a cluster image, the digest that every generation runs.
    image_digest: String,
    command: Vec<String>,
    args: Vec<String>,
    envs: BTreeMap<String, String>,
    /// The values of `envs` are empty, because the caller is a viewer.
    envs_redacted: bool,
    secret_env_names: Vec<String>,
    working_dir: String,
    labels: BTreeMap<String, String>,
    resources: Resources,
    /// What its allocation reserves of `resources`. Null if it has no allocation, or reserves its limits in full.
    reservation: Option<Resources>,
    /// The CDI names of the devices that its allocation holds, such as `nvidia.com/gpu=0`. It asks for them with
    /// `options.devices`.
    assigned_devices: Vec<String>,
    mode: Option<Mode>,
    failure_policy: Option<FailurePolicy>,
    recovery_timeout_seconds: u32,
    pool: String,
    agent_selector: BTreeMap<String, String>,
    runtime_class: String,
    network: Option<NetworkMode>,
    exposed_ports: Vec<i32>,
    #[cfg_attr(test, schema(value_type = BTreeMap<String, i32>))]
    host_ports: BTreeMap<i32, i32>,
    egress: Option<Egress>,
    readiness: Option<Probe>,
    start_timeout: Option<Seconds>,
    termination_grace: Option<Seconds>,
    idle: Option<IdlePolicy>,
    read_only_root: bool,
    no_init: bool,
    allow_setuid: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    options: Option<SandboxOptions>,
    /// All volumes, including the home and the disk.
    volumes: Vec<Mount>,
}

impl Sandbox {
    /// The body for the sandbox of a response.
    pub(in crate::rest) fn json(wire: Option<v1::Sandbox>) -> Json<Self> {
        Json(wire.unwrap_or_default().into())
    }

    pub(in crate::rest) fn with_warning(wire: Option<v1::Sandbox>, warning: String) -> Json<Self> {
        Json(Self { warning: Some(warning).filter(|text| !text.is_empty()), ..Self::json(wire).0 })
    }
}

impl From<v1::Sandbox> for Sandbox {
    fn from(wire: v1::Sandbox) -> Self {
        Self {
            phase: Phase::from_sandbox(&wire),
            suspension: Suspension::from_wire(wire.suspension()),
            mode: Mode::from_wire(wire.mode()),
            failure_policy: FailurePolicy::from_wire(wire.failure_policy()),
            network: NetworkMode::from_wire(wire.network()),
            id: wire.sandbox_id,
            namespace: wire.namespace,
            name: wire.name,
            owner: wire.owner.map(Into::into),
            reason: wire.reason,
            exit_code: wire.exit_code,
            saved_on_machine: wire.saved_on_machine,
            save_failed: wire.cause == i32::from(v1::SandboxCause::SaveFailed),
            has_kept_files: wire.has_kept_files,
            warning: None,
            revision: wire.revision,
            agent_id: wire.agent_id,
            generation: wire.generation,
            restart_count: wire.restart_count,
            endpoints: wire.endpoints,
            create_time: Time::from_nanos(wire.create_timestamp),
            start_time: Time::from_nanos(wire.running_timestamp),
            expire_time: Time::from_nanos(wire.expire_time),
            template: wire.template,
            warm: wire.warm,
            golden: wire.golden,
            claimed: wire.claimed,
            idle_timed_out: wire.idle_timed_out,
            image: wire.image,
            image_digest: wire.image_digest,
            command: wire.command,
            args: wire.args,
            envs: wire.envs,
            envs_redacted: wire.envs_redacted,
            secret_env_names: wire.secret_env_names,
            working_dir: wire.working_dir,
            labels: wire.labels,
            resources: wire.resources.unwrap_or_default().into(),
            reservation: wire.reservation.map(Into::into),
            assigned_devices: wire.assigned_devices,
            recovery_timeout_seconds: wire.recovery_timeout_seconds,
            pool: wire.pool_ref,
            agent_selector: wire.agent_selector,
            runtime_class: wire.runtime_class,
            exposed_ports: wire.exposed_ports,
            host_ports: wire.host_ports,
            egress: wire.egress.map(Into::into),
            readiness: wire.readiness.map(Into::into),
            start_timeout: Seconds::from_wire(wire.start_timeout),
            termination_grace: Seconds::from_wire(wire.termination_grace),
            idle: wire.idle.map(Into::into),
            read_only_root: wire.read_only_root,
            no_init: wire.no_init,
            allow_setuid: wire.allow_setuid,
            options: wire.options.map(SandboxOptions),
            volumes: convert_all(wire.volumes),
        }
    }
}
