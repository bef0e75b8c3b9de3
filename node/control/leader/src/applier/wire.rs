//! Encodes commands for agents, and decodes their reports.

use std::collections::BTreeMap;

use sandkeeper_control_wire::{
    FieldError, allow_list, cluster_image, duration, host_ports, in_field, mode, mode_of, resources, texts,
    wire_options, wire_probe,
};
use sandkeeper_proto::legacy_reasons::report_cause;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_ENDPOINT_BYTES, MAX_PORTS};
use sandkeeper_statemachine::{
    Adoptable, AgentSpec, Capabilities, Generation, JobNeeds, Label, Lifecycle, Mode, Network, Origin, Phase,
    ReportedState, RequestId, Resources, Sandbox, SandboxId, SandboxName, SandboxSpec, SharedSpec, State,
};
use sandkeeper_vocabulary::nanos::MILLISECOND;
use uuid::Uuid;

use super::reconcile::{Actual, Heard, Unmanaged};
use super::volumes;
use crate::secrets::memory_keys;

/// The command that creates a generation of a sandbox. `remaining` is its time to live in nanoseconds, if it expires.
pub(super) fn create_command(
    state: &State,
    sandbox: &Sandbox,
    generation: Generation,
    remaining: Option<i64>,
    secret_envs: BTreeMap<String, String>,
    restore: Option<v1::SavedMemory>,
) -> v1::CreateCommand {
    let spec = &sandbox.spec;
    let lifecycle = &sandbox.spec.lifecycle;
    let allocation = sandbox.allocation(generation);
    let connection = allocation.map(|held| &held.connection);
    let network = connection.map_or(0, |connection| mode(connection.mode).into());
    let host_ports = connection.map_or_default(host_ports);
    // The worker adds the trace context, the reservation and the egress plan.
    v1::CreateCommand {
        traceparent: String::new(),
        sandbox_id: sandbox.id.to_string(),
        generation,
        namespace: spec.name.namespace.to_string(),
        name: spec.name.name.to_string(),
        create_timestamp: sandbox.created.0,
        image: spec.template.image.clone(),
        command: spec.template.command.clone(),
        args: spec.template.args.clone(),
        envs: (&spec.template.envs).into(),
        secret_envs,
        working_dir: spec.template.working_dir.clone(),
        exposed_ports: spec.template.ports.iter().map(|port| i32::from(*port)).collect(),
        resources: Some(resources(spec.template.resources)),
        reservation: None,
        devices: allocation.map_or_default(|held| texts(held.devices())),
        labels: (&state.labels_for_agent(sandbox)).into(),
        expires_in_nanos: remaining,
        expire_time: sandbox.end_time().map(|time| time.0),
        lease: lease(sandbox),
        network,
        host_ports,
        readiness: lifecycle.readiness.as_deref().map(wire_probe),
        start_timeout: lifecycle.start_timeout.map(duration),
        termination_grace: lifecycle.termination_grace.map(duration),
        read_only_root: spec.read_only_root,
        volumes: volumes::attached(state, sandbox),
        no_init: spec.template.options().no_init,
        allow_setuid: spec.template.options().allow_setuid,
        egress: spec.template.options().egress.as_deref().map(allow_list),
        egress_plan: None,
        options: wire_options(spec.template.options()),
        idle_timeout_millis: idle_timeout_millis(sandbox),
        restore,
        cluster_image: spec.template.root_image().map(cluster_image).map(Box::new),
        build: spec.template.is_build(),
        // Any job can claim a warm instance.
        may_run_cases: spec.template.is_warm() || spec.template.job_needs.is_some_and(JobNeeds::has_cases),
        layer_generation: layer_generation(sandbox),
        image_mounts: (spec.template.options().image_mounts().iter())
            .map(|mount| v1::ImageMount {
                image: mount.image.as_ref().map(cluster_image),
                path: mount.path.clone(),
            })
            .collect(),
    }
}

/// The command that terminates a generation of a sandbox, which may be gone from the state.
pub(super) fn terminate_command(
    id: &SandboxId,
    sandbox: Option<&Sandbox>,
    generation: Generation,
) -> v1::TerminateCommand {
    let termination_grace = sandbox.and_then(|sandbox| sandbox.status.termination_grace).map(duration);
    let shut_down = sandbox.is_some_and(|sandbox| sandbox.status.phase != Phase::Terminating);
    let layer_generation = sandbox.filter(|_| shut_down).map_or(0, layer_generation);
    v1::TerminateCommand {
        sandbox_id: id.to_string(),
        generation,
        termination_grace,
        shut_down,
        layer_generation,
    }
}

/// The generation that identifies a sandbox's kept layer, or 0.
fn layer_generation(sandbox: &Sandbox) -> Generation {
    sandbox.spec.template.layer.as_ref().map_or(0, |layer| layer.generation)
}

/// The lease after which a sandbox must be dead if no leader acknowledges its agent's heartbeats. `None` if it may keep running.
pub(super) fn lease(sandbox: &Sandbox) -> Option<v1::Lease> {
    sandbox.status.wanted_lease().map(|seconds| v1::Lease {
        length_millis: u64::from(seconds) * 1_000,
        revision: sandbox.status.lease_revision,
    })
}

/// What a generation reserves, with both amounts set, as agents report it. `None` if it reserves its limits in full.
///
/// An agent that was restarted without the feature reports none, so it is expected to have none.
pub(super) fn reservation(
    agent: &AgentSpec,
    sandbox: &Sandbox,
    generation: Generation,
) -> Option<v1::Resources> {
    let reserved = resources(sandbox.allocation(generation)?.reservation()?);
    let is_supported = agent.effective_capabilities().features.contains(Capabilities::RESERVATIONS);
    is_supported.then(|| v1::Resources {
        cpu_millis: Some(reserved.cpu_millis()),
        memory_bytes: Some(reserved.memory_bytes()),
    })
}

/// The idle timeout that the agent must apply. 0 means none.
pub(super) fn idle_timeout_millis(sandbox: &Sandbox) -> u64 {
    sandbox.idle_policy().map_or(0, |idle| (idle.timeout / MILLISECOND).unsigned_abs())
}

/// Why an agent's report is malformed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReportError {
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("report.spec: {0} is not a port")]
    Port(i32),
    #[error("report.state is not set")]
    NoState,
}

/// Decodes a report. Fails if it is malformed.
pub(super) fn decode_report(report: &v1::SandboxReport) -> Result<(SandboxId, Heard), ReportError> {
    let id: SandboxId = in_field("report.sandbox_id", report.sandbox_id.parse())?;
    let origin = match report.origin() {
        v1::SandboxOrigin::Unspecified | v1::SandboxOrigin::Ours => {
            return Ok((id, Heard::Ours(actual(report)?)));
        }
        v1::SandboxOrigin::Unlabelled => Origin::Unlabelled,
        v1::SandboxOrigin::Other => Origin::Other,
    };
    let adoptable = match (&report.spec, origin) {
        (Some(spec), Origin::Unlabelled) => Some(Box::new(adoptable(spec)?)),
        _ => None,
    };
    Ok((id, Heard::Unmanaged(Unmanaged { generation: report.generation, origin, adoptable })))
}

/// The spec of an unlabelled sandbox. Limits are checked at adoption.
fn adoptable(create: &v1::CreateCommand) -> Result<Adoptable, ReportError> {
    let port = |port: &i32| u16::try_from(*port).map_err(|_| ReportError::Port(*port));
    let pair = |(inside, outside): (&i32, &i32)| Ok::<_, ReportError>((port(inside)?, port(outside)?));
    let network = Network {
        mode: mode_of(create.network()),
        host_ports: create.host_ports.iter().map(pair).collect::<Result<_, _>>()?,
    };
    let resources = create.resources.unwrap_or_default();
    let amount = |value: Option<i64>| u64::try_from(value.unwrap_or(0)).unwrap_or(0);
    let spec = SandboxSpec {
        // The name is chosen at adoption.
        name: SandboxName { namespace: Label::default_name(), name: Label::default_name() },
        template: SharedSpec {
            image: create.image.clone(),
            command: create.command.clone(),
            args: create.args.clone(),
            envs: create.envs.clone().into(),
            working_dir: create.working_dir.clone(),
            ports: create.exposed_ports.iter().map(port).collect::<Result<_, _>>()?,
            network,
            resources: Resources {
                cpu_millis: amount(resources.cpu_millis),
                memory_bytes: amount(resources.memory_bytes),
            },
            ..SharedSpec::default()
        }
        .into(),
        mode: Mode::Fast,
        request_id: RequestId::Uuid(Uuid::nil()),
        // It is already running, and the agent decides how to terminate it.
        lifecycle: Lifecycle::default(),
        read_only_root: create.read_only_root,
    };
    Ok(Adoptable { spec, labels: create.labels.clone().into() })
}

/// `None` if the sandbox is absent.
fn actual(report: &v1::SandboxReport) -> Result<Option<Actual>, ReportError> {
    let reason = || report.reason.clone();
    let cause = report_cause(report);
    let is_overdue = report.expired || report.lease_over;
    let actual = match report.state() {
        v1::SandboxState::Creating => Some(Actual::Creating),
        v1::SandboxState::Running => {
            let lease_revision = report.lease.map_or(0, |lease| lease.revision);
            // Apply the state's limits, because these are compared with the state.
            let within = report.endpoints.iter().filter(|endpoint| endpoint.len() <= MAX_ENDPOINT_BYTES);
            let endpoints = within.take(MAX_PORTS).cloned().collect();
            Some(Actual::Running { endpoints, lease_revision })
        }
        v1::SandboxState::Stopping => Some(Actual::Stopping),
        v1::SandboxState::Exited if let Some(memory) = &report.saved_memory => {
            Some(Actual::Saved(memory_keys::unsealed(memory)))
        }
        v1::SandboxState::Failed if cause == v1::SandboxCause::MemoryConsumed => {
            Some(Actual::Ended(ReportedState::MemoryConsumed { reason: reason() }))
        }
        v1::SandboxState::Failed if cause == v1::SandboxCause::LayerLost => {
            Some(Actual::Ended(ReportedState::LayerLost { reason: reason() }))
        }
        v1::SandboxState::Failed if report.memory_lost => {
            Some(Actual::Ended(ReportedState::MemoryLost { reason: reason() }))
        }
        v1::SandboxState::Exited if cause == v1::SandboxCause::Evicted && !is_overdue => {
            Some(Actual::Ended(ReportedState::Evicted { reason: reason() }))
        }
        v1::SandboxState::Exited if cause == v1::SandboxCause::OutOfMemory && !is_overdue => {
            Some(Actual::Ended(ReportedState::OutOfMemory { exit_code: report.exit_code, reason: reason() }))
        }
        v1::SandboxState::Exited => Some(Actual::Exited {
            exit_code: report.exit_code,
            reason: reason(),
            expired: report.expired,
            lease_over: report.lease_over,
        }),
        v1::SandboxState::Failed => Some(Actual::Failed { reason: reason(), elsewhere: report.elsewhere }),
        v1::SandboxState::Absent => None,
        v1::SandboxState::Unspecified => return Err(ReportError::NoState),
    };
    Ok(actual)
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::legacy_reasons::is_store_unavailable;
    use v1::SandboxCause;

    use super::*;

    #[test]
    fn a_text_counts_only_without_a_cause() {
        let mut report = v1::SandboxReport { reason: "evicted: it used 1 GiB".into(), ..Default::default() };
        assert_eq!(report_cause(&report), SandboxCause::Evicted);
        report.set_cause(SandboxCause::Other);
        assert_eq!(report_cause(&report), SandboxCause::Other);

        let mut transfer =
            v1::Transfer { error: "s3://b is unavailable: timeout".into(), ..Default::default() };
        assert!(is_store_unavailable(&transfer));
        transfer.store_unavailable = Some(false);
        assert!(!is_store_unavailable(&transfer));
    }
}
