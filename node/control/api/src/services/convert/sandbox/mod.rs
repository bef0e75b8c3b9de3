//! Encodes sandboxes. The submodules decode the requests about them.

pub(crate) mod create;
pub(super) mod lifecycle;
pub(crate) mod list;
pub(crate) mod many;
pub(super) mod network;
pub(super) mod options;
pub(crate) mod request;
pub(crate) mod target;

use std::collections::BTreeMap;

use sandkeeper_control_wire::{
    duration, egress, host_ports, mode, resources, texts, wire_options, wire_probe,
};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    CauseKind, FailurePolicy, Mode, Phase, Sandbox, SandboxCreated, SandboxId, SandboxName, SandboxOptions,
    SandboxRef, SandboxSpec, SandboxUpdate, SaveState, State, TextMap, Timestamp,
};
use sandkeeper_transport::address::join_host_port;

use super::{Fields, volume};
use crate::services::convert::access;

/// Decodes a list of phases, and records invalid ones in `fields`.
pub(super) fn phases(fields: &mut Fields, wire: &[i32]) -> Vec<v1::Phase> {
    let mut phases: Vec<v1::Phase> = Vec::new();
    for value in wire {
        match fields.enum_value("phases", *value) {
            Some(v1::Phase::Unspecified) => fields.refuse("phases", "must contain only valid phases"),
            Some(phase) if !phases.contains(&phase) => phases.push(phase),
            _ => {}
        }
    }
    phases
}

/// The phase that the API shows.
pub(crate) fn phase(sandbox: &Sandbox) -> v1::Phase {
    match sandbox.status.phase {
        Phase::Running if sandbox.status.is_suspended() => v1::Phase::Suspended,
        Phase::Stopped if sandbox.status.is_saved() => v1::Phase::Suspended,
        Phase::Pending => v1::Phase::Pending,
        Phase::Allocated => v1::Phase::Allocated,
        Phase::Running => v1::Phase::Running,
        Phase::Terminating => v1::Phase::Terminating,
        Phase::Failed => v1::Phase::Failed,
        Phase::Lost => v1::Phase::Lost,
        Phase::Stopping => v1::Phase::Stopping,
        Phase::Stopped => v1::Phase::Stopped,
    }
}

fn suspension(sandbox: &Sandbox) -> v1::Suspension {
    match sandbox.status.phase {
        Phase::Running if sandbox.is_saving() => v1::Suspension::Saving,
        Phase::Running if sandbox.status.is_suspended() => v1::Suspension::Frozen,
        Phase::Stopped if sandbox.status.is_saved() => v1::Suspension::Saved,
        _ => v1::Suspension::Unspecified,
    }
}

fn cause(sandbox: &Sandbox) -> v1::SandboxCause {
    let cause = sandbox.status.cause();
    match cause.kind {
        _ if cause.save == SaveState::Failed => v1::SandboxCause::SaveFailed,
        CauseKind::Idle => v1::SandboxCause::Idle,
        CauseKind::Fork | CauseKind::KeepingFiles | CauseKind::Drain => v1::SandboxCause::Copying,
        CauseKind::Interrupted => v1::SandboxCause::Interrupted,
        CauseKind::Expired => v1::SandboxCause::Expired,
        CauseKind::Evicted => v1::SandboxCause::Evicted,
        CauseKind::OutOfMemory => v1::SandboxCause::OutOfMemory,
        _ => v1::SandboxCause::Other,
    }
}

/// The name of a sandbox's template, with its namespace if that is another one.
fn template_of(spec: &SandboxSpec) -> String {
    let Some(origin) = &spec.template.origin else { return String::new() };
    origin
        .namespace
        .as_ref()
        .map_or_else(|| origin.name.to_string(), |namespace| format!("{namespace}/{}", origin.name))
}

fn wire_mode(mode: Mode) -> v1::Mode {
    match mode {
        Mode::Fast => v1::Mode::Fast,
        Mode::Strong => v1::Mode::Strong,
    }
}

pub(super) fn wire_failure_policy(policy: FailurePolicy) -> v1::FailurePolicy {
    match policy {
        FailurePolicy::Manual => v1::FailurePolicy::Manual,
        FailurePolicy::AutoRecreate => v1::FailurePolicy::AutoRecreate,
    }
}

/// Encodes a sandbox. `agents` provides its agent's address.
pub fn sandbox(sandbox: &Sandbox, agents: &State) -> v1::Sandbox {
    let status = &sandbox.status;
    let requested = from_spec(&sandbox.id, &sandbox.spec, sandbox.created);
    let connection = sandbox.allocation(status.generation).map(|held| &held.connection);
    v1::Sandbox {
        phase: phase(sandbox).into(),
        suspension: suspension(sandbox).into(),
        saved_on_machine: agents
            .saved_memory(sandbox)
            .map_or_default(|memory| memory.machine_name().to_owned()),
        agent_id: sandbox.current_agent().map_or_default(ToString::to_string),
        generation: status.generation,
        endpoints: endpoints(sandbox, agents),
        labels: (&status.labels).into(),
        expire_time: status.expire_time.map_or(0, |time| time.0),
        stop_time: sandbox.stop_time().map_or(0, |time| time.0),
        provisional: sandbox.status.is_provisional(),
        failure_policy: wire_failure_policy(status.failure_policy).into(),
        recovery_timeout_seconds: status.recovery_timeout_seconds,
        revision: status.revision,
        reason: status.reason.clone(),
        exit_code: status.exit_code,
        running_timestamp: status.running_since.map_or(0, |time| time.0),
        network: connection.map_or(requested.network, |connection| mode(connection.mode).into()),
        host_ports: connection.map_or_else(|| requested.host_ports.clone(), host_ports),
        termination_grace: status.termination_grace.map(duration).or(requested.termination_grace),
        restart_count: status.restarts,
        idle_timed_out: status.idle_timed_out(),
        cause: cause(sandbox).into(),
        has_kept_files: agents.has_kept_files(sandbox),
        reservation: sandbox.reservation().map(resources),
        assigned_devices: texts(sandbox.assigned_devices()),
        ..requested
    }
}

/// The endpoints that the agent reported, or the expected ones if it has not reported yet.
fn endpoints(sandbox: &Sandbox, agents: &State) -> Vec<String> {
    let status = &sandbox.status;
    if !status.endpoints.is_empty() {
        return status.endpoints.to_vec();
    }
    let allocation = sandbox.allocation(status.generation).filter(|_| status.phase == Phase::Allocated);
    let Some(held) = allocation else { return Vec::new() };
    let Some(agent) = agents.agent(&held.agent) else { return Vec::new() };
    held.connection
        .ports
        .iter()
        .map(|published| join_host_port(&agent.spec.host, published.host_port))
        .collect()
}

/// Whether the endpoints of a sandbox depend on an agent that this replica has not heard of yet.
pub(crate) fn lacks_agent(sandbox: &Sandbox, agents: &State) -> bool {
    let waits = sandbox.status.phase == Phase::Allocated && sandbox.status.endpoints.is_empty();
    let unknown = sandbox.holder().is_some_and(|agent| agents.agent(agent).is_none());
    waits && unknown && !sandbox.spec.template.ports.is_empty()
}

/// Marks the last known record of a removed sandbox as gone.
pub(crate) fn gone(last: v1::Sandbox) -> v1::Sandbox {
    v1::Sandbox { phase: v1::Phase::Gone.into(), endpoints: Vec::new(), ..last }
}

/// Encodes a removed sandbox of which only these fields are known.
pub(crate) fn gone_named(id: &SandboxId, name: &SandboxName, created: Timestamp) -> v1::Sandbox {
    v1::Sandbox {
        sandbox_id: id.to_string(),
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        create_timestamp: created.0,
        phase: v1::Phase::Gone.into(),
        ..v1::Sandbox::default()
    }
}

/// Encodes a requested sandbox that was already gone at the first lookup.
pub(crate) fn never_seen(wanted: &SandboxRef) -> v1::Sandbox {
    let gone = v1::Sandbox { phase: v1::Phase::Gone.into(), ..v1::Sandbox::default() };
    match wanted {
        SandboxRef::Id { id, .. } => v1::Sandbox { sandbox_id: id.to_string(), ..gone },
        SandboxRef::Name(name) => {
            let namespace = name.namespace.to_string();
            let name = name.name.to_string();
            v1::Sandbox { namespace, name, ..gone }
        }
    }
}

/// Encodes a sandbox as its create specified it.
pub(super) fn created(id: &SandboxId, created: &SandboxCreated, time: Timestamp) -> v1::Sandbox {
    v1::Sandbox {
        phase: v1::Phase::Pending.into(),
        labels: (&created.labels).into(),
        expire_time: created.expire_time.map_or(0, |time| time.0),
        failure_policy: wire_failure_policy(created.failure_policy).into(),
        recovery_timeout_seconds: created.recovery_timeout_seconds,
        reservation: created.reservation.map(resources),
        ..from_spec(id, &created.spec, time)
    }
}

/// An update as an event shows it.
pub(super) struct Updated {
    /// The names of the fields that it changed.
    pub changed: Vec<String>,
    /// Their new values.
    pub values: v1::Sandbox,
}

/// Encodes an update.
pub(super) fn updated(update: &SandboxUpdate) -> Updated {
    let SandboxUpdate {
        expire_time,
        ttl: _,
        envs,
        on_expiry,
        egress: rules,
        resources: size,
        reservation: _,
        image,
        keep_files,
        labels,
        failure_policy,
        recovery_timeout_seconds,
    } = update;
    let mut values = v1::Sandbox::default();
    let mut changed = Vec::new();
    if let Some(expire_time) = expire_time {
        values.expire_time = expire_time.map_or(0, |time| time.0);
        changed.push("expire_time".to_owned());
    }
    let mut options = SandboxOptions::default();
    if let Some(policy) = on_expiry {
        options.on_expiry = *policy;
        changed.push("on_expiry".to_owned());
    }
    options.keep_files = *keep_files;
    changed.extend(keep_files.map(|()| "keep_files".to_owned()));
    if let Some(rules) = rules {
        options.change_egress(rules);
        changed.extend(rules.allow.as_ref().map(|_| "egress".to_owned()));
        changed.extend(rules.deny.as_ref().map(|_| "egress_deny".to_owned()));
        changed.extend(rules.headers.as_ref().map(|_| "egress_headers".to_owned()));
    }
    values.egress = egress(&options);
    values.options = wire_options(&options);
    if let Some(size) = size {
        values.resources = Some(resources(*size));
        changed.push("resources".to_owned());
    }
    if let Some(change) = image {
        values.image.clone_from(&change.image);
        changed.push("image".to_owned());
    }
    if let Some(labels) = labels {
        values.labels = labels.into();
        changed.push("labels".to_owned());
    }
    if let Some(policy) = failure_policy {
        values.failure_policy = wire_failure_policy(*policy).into();
        changed.push("failure_policy".to_owned());
    }
    if let Some(seconds) = recovery_timeout_seconds {
        values.recovery_timeout_seconds = *seconds;
        changed.push("recovery_timeout_seconds".to_owned());
    }
    if let Some(envs) = envs {
        values.envs = (&envs.set).into();
        values.secret_env_names = names(envs.secrets.as_ref());
        if envs.secrets.is_none() || !envs.set.is_empty() || !envs.unset.is_empty() {
            changed.push("envs".to_owned());
        }
        changed.extend(envs.secrets.is_some().then(|| "secret_env_names".to_owned()));
    }
    Updated { changed, values }
}

fn names(secrets: Option<&TextMap>) -> Vec<String> {
    secrets.into_iter().flat_map(TextMap::iter).map(|(name, _)| name.to_owned()).collect()
}

fn from_spec(id: &SandboxId, spec: &SandboxSpec, created: Timestamp) -> v1::Sandbox {
    let lifecycle = &spec.lifecycle;
    v1::Sandbox {
        owner: spec.template.owner.as_ref().map(access::owner),
        sandbox_id: id.to_string(),
        namespace: spec.name.namespace.to_string(),
        name: spec.name.name.to_string(),
        create_timestamp: created.0,
        image: spec.template.image.clone(),
        command: spec.template.command.clone(),
        args: spec.template.args.clone(),
        envs: (&spec.template.envs).into(),
        secret_env_names: names(spec.template.secrets.as_ref()),
        working_dir: spec.template.working_dir.clone(),
        exposed_ports: spec.template.ports.iter().map(|port| i32::from(*port)).collect(),
        resources: Some(resources(spec.template.resources)),
        pool_ref: spec.template.pool.to_string(),
        agent_selector: (&spec.template.agent_selector).into(),
        mode: wire_mode(spec.mode).into(),
        request_id: spec.request_id.to_string(),
        network: network::requested_mode(&spec.template.network),
        host_ports: network::requested_host_ports(&spec.template.network),
        readiness: lifecycle.readiness.as_deref().map(wire_probe),
        start_timeout: lifecycle.start_timeout.map(duration),
        termination_grace: lifecycle.termination_grace.map(duration),
        read_only_root: spec.read_only_root,
        template: template_of(spec),
        golden: spec.template.is_golden(),
        no_memory_snapshot: !spec.template.options().allows_memory_snapshot(),
        warm: spec.template.is_warm(),
        claimed: spec.template.is_claimed(),
        no_init: spec.template.options().no_init,
        allow_setuid: spec.template.options().allow_setuid,
        egress: egress(spec.template.options()),
        idle: spec.template.options().idle.map(options::idle),
        runtime_class: spec.template.runtime_class.as_deref().unwrap_or_default().to_owned(),
        volumes: spec
            .template
            .mounts()
            .iter()
            .map(|mount| volume::mount(mount, &spec.name.namespace))
            .collect(),
        options: wire_options(spec.template.options()),
        image_digest: sandkeeper_control_wire::image_digest(&spec.template),
        phase: 0,
        agent_id: String::new(),
        generation: 0,
        endpoints: Vec::new(),
        labels: BTreeMap::new(),
        lifetime_end: spec.template.lifetime_end.map_or(0, |time| time.0),
        stop_time: 0,
        expire_time: 0,
        failure_policy: 0,
        recovery_timeout_seconds: 0,
        revision: 0,
        reason: String::new(),
        exit_code: None,
        running_timestamp: 0,
        restart_count: 0,
        envs_redacted: false,
        suspension: 0,
        idle_timed_out: false,
        cause: 0,
        has_kept_files: false,
        reservation: None,
        assigned_devices: Vec::new(),
        saved_on_machine: String::new(),
        provisional: false,
    }
}
