//! Agents and capacity.

use std::cell::LazyCell;
use std::sync::Arc;

use sandkeeper_control_consensus::wall_clock::nanos;
use sandkeeper_control_leader::sessions::Session;
use sandkeeper_control_wire::incarnation;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::depart_agent_request::Step;
use sandkeeper_statemachine::limits::MAX_TEXT_BYTES;
use sandkeeper_statemachine::{
    Actor, Agent, AgentDevice, AgentId, AgentStatus, CallerId, Capacity, Command, Departure, DiskCapacity,
    Drain, Incarnation, Phase, Rejection, Request, State,
};
use sandkeeper_vocabulary::capabilities;

use super::durations;
use super::sandbox::network;
use super::sandbox::target::agent_id;
use super::{Fields, Retention, invalid};

/// Decodes a cordon.
///
/// # Errors
/// Every violation.
pub(crate) fn cordon(
    wire: v1::CordonAgentRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    check_reason(&mut fields, &wire.reason);
    let command = |agent| Command::CordonAgent { agent, reason: wire.reason };
    about_agent(fields, &wire.request_id, &wire.agent_id, actor, retention, command)
}

/// Decodes a drain.
///
/// # Errors
/// Every violation.
pub(crate) fn drain(
    wire: v1::DrainAgentRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    check_reason(&mut fields, &wire.reason);
    let terminate = wire.terminate;
    let deadline = wire.deadline.and_then(|deadline| {
        let at_once = deadline == prost_types::Duration::default();
        if at_once { Some(0) } else { durations::positive(&mut fields, "deadline", &deadline) }
    });
    let command = |agent| Command::DrainAgent { agent, reason: wire.reason, deadline, terminate };
    about_agent(fields, &wire.request_id, &wire.agent_id, actor, retention, command)
}

/// Decodes an uncordon.
///
/// # Errors
/// Every violation.
pub(crate) fn uncordon(
    wire: &v1::UncordonAgentRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let fields = Fields::default();
    about_agent(fields, &wire.request_id, &wire.agent_id, actor, retention, Command::UncordonAgent)
}

/// Decodes a request to recover an agent's sandboxes.
///
/// # Errors
/// Every violation.
pub(crate) fn recover(
    wire: &v1::RecoverAgentRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let fields = Fields::default();
    about_agent(fields, &wire.request_id, &wire.agent_id, actor, retention, Command::RecoverAgent)
}

/// Decodes the removal of an agent.
///
/// # Errors
/// Every violation.
pub(crate) fn remove(
    wire: &v1::RemoveAgentRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let command = |agent| {
        if wire.discard_volumes {
            Command::RemoveAgentDiscardingVolumes { agent, fenced: wire.fenced }
        } else {
            Command::RemoveAgent { agent, fenced: wire.fenced }
        }
    };
    about_agent(Fields::default(), &wire.request_id, &wire.agent_id, actor, retention, command)
}

fn check_reason(fields: &mut Fields, reason: &str) {
    let bytes = reason.len();
    fields.require(
        bytes <= MAX_TEXT_BYTES,
        "reason",
        format!("must have at most {MAX_TEXT_BYTES} bytes, has {bytes}"),
    );
}

fn about_agent(
    mut fields: Fields,
    request_id: &str,
    agent: &str,
    actor: Actor,
    retention: &Retention,
    command: impl FnOnce(AgentId) -> Command,
) -> Result<Request, Rejection> {
    let caller: CallerId = retention.caller_id(&mut fields, request_id);
    let agent = agent_id(&mut fields, agent);
    fields.done()?;
    // An invalid name was already recorded as a violation.
    let agent = agent.ok_or_else(|| invalid("agent_id", "must name an agent"))?;
    Ok(Request { actor, id: Some(caller), command: command(agent) })
}

/// Decodes a request that has only an agent ID.
///
/// # Errors
/// If the ID is invalid.
pub(crate) fn only_agent_id(text: &str) -> Result<AgentId, Rejection> {
    text.parse().map_err(|error: sandkeeper_statemachine::InvalidName| invalid("agent_id", error.to_string()))
}

/// Encodes a capacity.
pub(crate) fn capacity(capacity: Capacity, disk_bytes: u64) -> v1::Capacity {
    let Capacity { slots, cpu_millis, memory_bytes } = capacity;
    v1::Capacity { slots, cpu_millis, memory_bytes, disk_bytes }
}

/// Encodes agents of this state. `session` returns an agent's session with this node, if any.
pub fn agents<'a>(
    state: &'a State,
    agents: impl IntoIterator<Item = &'a Agent>,
    session: impl Fn(&AgentId) -> Option<Arc<Session>>,
) -> impl Iterator<Item = v1::Agent> {
    // This reads every agent, and matters only for lost ones.
    let paused = LazyCell::new(|| state.recovery_paused());
    let encode = move |record: &Agent| {
        let id = &record.spec.agent_id;
        let drain = state.drain(id).map(drain_of);
        let is_paused = record.lost_since.is_some() && paused.contains(id);
        let features = &record.spec.effective_capabilities().features;
        let pinned_layers = state.uncopied_layers_on(id).count() as u64;
        v1::Agent {
            drain,
            pinned_layers,
            devices: state.devices_of(record).iter().map(device).collect(),
            lacks_hardening: state.is_hardened() && !features.contains(capabilities::UNPRIVILEGED_ROOT),
            ..agent(record, state.disk_of(record), session(id).as_deref(), is_paused)
        }
    };
    agents.into_iter().map(encode)
}

/// Decodes the step of an agent's departure.
pub(crate) fn departure(wire: Option<Step>) -> Result<Departure, Rejection> {
    match wire.ok_or_else(|| invalid("step", "is required"))? {
        Step::Drain(drain) => {
            let after = drain.terminate_after.map(std::time::Duration::try_from).transpose();
            let after = after.map_err(|_| invalid("terminate_after", "must not be negative"))?;
            Ok(Departure::Drain { terminate_after: after.map(nanos) })
        }
        Step::ShutDown(shut_down) => {
            let wire = shut_down.incarnation.unwrap_or_default();
            let ledger =
                wire.ledger_id.parse().map_err(|_| invalid("incarnation.ledger_id", "must be a UUID"))?;
            Ok(Departure::ShutDown {
                incarnation: Incarnation { ledger, start: wire.start },
                leaves: shut_down.leave,
            })
        }
        Step::Leave(_) => Ok(Departure::Leave),
    }
}

fn device(device: &AgentDevice<'_>) -> v1::Device {
    v1::Device {
        name: device.name.to_string(),
        sandbox_id: device.holder.map_or_default(|holder| holder.id.to_string()),
        sandbox: device.holder.map_or_default(|holder| holder.spec.name.to_string()),
        missing: device.is_missing,
    }
}

fn drain_of(drain: &Drain) -> v1::Drain {
    let deadline = drain.deadline.map_or(0, |time| time.0);
    v1::Drain { since: drain.since.0, deadline, terminate: drain.terminate }
}

fn agent(agent: &Agent, disk: DiskCapacity, session: Option<&Session>, recovery_paused: bool) -> v1::Agent {
    let spec = &agent.spec;
    let capabilities = agent.spec.effective_capabilities();
    let status = match agent.status {
        AgentStatus::Ready => v1::AgentStatus::Ready,
        AgentStatus::Lost => v1::AgentStatus::Lost,
    };
    v1::Agent {
        agent_id: spec.agent_id.to_string(),
        status: status.into(),
        cordoned: agent.cordoned,
        pressure: agent.pressure.iter().flat_map(|pressure| pressure.names()).map(str::to_owned).collect(),
        incarnation: Some(incarnation(spec.incarnation)),
        total: Some(capacity(spec.capacity, disk.total)),
        allocated: Some(capacity(agent.allocated, disk.allocated)),
        free: Some(capacity(agent.free(), disk.free)),
        pinned_volumes: disk.volumes as u64,
        labels: (&spec.labels).into(),
        pool: spec.pool.to_string(),
        runtime: spec.runtime.clone(),
        version: spec.version.clone(),
        host: spec.host.clone(),
        revision: agent.revision,
        connected: session.is_some(),
        connection_id: session.map_or_default(|session| session.connection_id.clone()),
        store_error: session.and_then(|session| session.volumes.store_error()).unwrap_or_default(),
        tunnel_error: session.map_or_default(|session| session.tunnel_error.lock().clone()),
        device_errors: session.map_or_default(|session| session.devices.errors()),
        busy: session.is_some_and(Session::is_busy),
        tls_roots: session.and_then(|session| session.tls_roots.lock().clone()),
        reason: agent.reason.clone(),
        lost_since: agent.lost_since.map_or(0, |time| time.0),
        recovery_paused,
        drain: None,
        pinned_layers: 0,
        devices: Vec::new(),
        lacks_hardening: false,
        networks: spec.networks.iter().map(|mode| sandkeeper_control_wire::mode(*mode).into()).collect(),
        port_range: Some(network::port_range(spec.port_range)),
        host_dirs: (capabilities.host_dirs().iter())
            .map(|dir| v1::HostDir {
                name: dir.name.to_string(),
                namespaces: dir.namespaces.iter().map(ToString::to_string).collect(),
                writable: dir.writable,
            })
            .collect(),
        capabilities: Some(v1::Capabilities {
            features: capabilities.features.iter().map(ToString::to_string).collect(),
            runtime_classes: capabilities.runtime_classes.iter().map(ToString::to_string).collect(),
        }),
    }
}

/// Encodes the total capacity of all agents, without the header and the agent list.
pub fn fleet(state: &State) -> v1::GetCapacityResponse {
    let fleet = state.capacity();
    let disk = state.disk_capacity();
    v1::GetCapacityResponse {
        total: Some(capacity(fleet.total, disk.total)),
        allocated: Some(capacity(fleet.allocated, disk.allocated)),
        free: Some(capacity(fleet.free, disk.free)),
        revision: state.revision(),
        history_digest: state.history_digest().to_string(),
        state_digest: state.state_digest().to_string(),
        sandboxes: state.sandbox_count() as u64,
        pending: state.count_in(Phase::Pending),
        ..v1::GetCapacityResponse::default()
    }
}
