//! Agents and their capacity. A token with a namespace may not read them.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};
use crate::rest::call::{NoQuery, PageQuery};
use crate::rest::json::values::{Time, convert_all, enumeration};
use crate::rest::operation::{Operation, operations};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![list_agents, get_agent, get_capacity]
}

enumeration! { AgentStatus { Ready, Lost } }

/// An amount of capacity.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Amount {
    /// Each sandbox takes one slot.
    slots: u64,
    /// In thousandths of a CPU.
    cpu_millis: u64,
    memory_bytes: u64,
    /// Disk space for volumes.
    disk_bytes: u64,
}

impl From<Option<v1::Capacity>> for Amount {
    fn from(wire: Option<v1::Capacity>) -> Self {
        let v1::Capacity { slots, cpu_millis, memory_bytes, disk_bytes } = wire.unwrap_or_default();
        Self { slots, cpu_millis, memory_bytes, disk_bytes }
    }
}

/// A machine that runs sandboxes.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Agent {
    id: String,
    status: Option<AgentStatus>,
    reason: String,
    lost_since: Option<Time>,
    /// Whether the responding control node has a session with the agent.
    connected: bool,
    /// The agent gets no new sandboxes.
    cordoned: bool,
    draining: bool,
    /// What the agent has nearly run out of: `memory`, `disk` or `inodes`. It gets no new sandboxes meanwhile.
    pressure: Vec<String>,
    /// It has overcommitted sandboxes, and its real use of CPU or memory is high. Placement prefers other agents.
    busy: bool,
    pool: String,
    runtime: String,
    version: String,
    host: String,
    labels: BTreeMap<String, String>,
    /// What the agent supports, such as `images` and `volumes`.
    features: Vec<String>,
    runtime_classes: Vec<String>,
    /// The directories that the agent offers to containers.
    host_dirs: Vec<HostDir>,
    /// The devices that it offers, and those that it no longer offers but a sandbox still holds.
    devices: Vec<Device>,
    /// Why it does not offer the devices of some CDI files.
    device_errors: Vec<String>,
    total: Amount,
    /// What its sandboxes reserve, which may be less than their limits.
    allocated: Amount,
    free: Amount,
}

/// A device that a sandbox asks for with `options.devices`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Device {
    /// Its CDI name.
    #[cfg_attr(test, schema(examples("nvidia.com/gpu=0")))]
    name: String,
    /// The sandbox that holds it, as `NAMESPACE/NAME`. Empty if it is free.
    sandbox: String,
    sandbox_id: String,
    /// The agent no longer offers it.
    missing: bool,
}

impl From<v1::Device> for Device {
    fn from(v1::Device { name, sandbox_id, sandbox, missing }: v1::Device) -> Self {
        Self { name, sandbox, sandbox_id, missing }
    }
}

/// A directory that a sandbox mounts with `options.mount_hosts`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct HostDir {
    name: String,
    /// The namespaces whose sandboxes may mount it.
    namespaces: Vec<String>,
    writable: bool,
}

impl From<v1::Agent> for Agent {
    fn from(wire: v1::Agent) -> Self {
        let status = AgentStatus::from_wire(wire.status());
        let v1::Capabilities { features, runtime_classes } = wire.capabilities.unwrap_or_default();
        Self {
            id: wire.agent_id,
            status,
            reason: wire.reason,
            lost_since: Time::from_nanos(wire.lost_since),
            connected: wire.connected,
            cordoned: wire.cordoned,
            draining: wire.drain.is_some(),
            pressure: wire.pressure,
            busy: wire.busy,
            pool: wire.pool,
            runtime: wire.runtime,
            version: wire.version,
            host: wire.host,
            labels: wire.labels,
            features,
            runtime_classes,
            host_dirs: (wire.host_dirs.into_iter())
                .map(|v1::HostDir { name, namespaces, writable }| HostDir { name, namespaces, writable })
                .collect(),
            devices: convert_all(wire.devices),
            device_errors: wire.device_errors,
            total: wire.total.into(),
            allocated: wire.allocated.into(),
            free: wire.free.into(),
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AgentList {
    agents: Vec<Agent>,
    /// Empty on the last page.
    next_page_token: String,
}

/// List agents
#[cfg_attr(test, utoipa::path(get, path = "/v1/agents", tag = "cluster", params(PageQuery),
    responses((status = 200, body = AgentList))))]
async fn list_agents(caller: Caller, Query(query): Query<PageQuery>) -> Result<Json<AgentList>, ApiError> {
    let page = if query.is_whole_list() {
        caller.client.list_agents(v1::ReadOptions::default()).await?
    } else {
        let PageQuery { page_size, page_token } = query;
        caller.client.list_agents_page(v1::ListAgentsRequest { page_size, page_token, read: None }).await?
    };
    Ok(Json(AgentList { agents: convert_all(page.agents), next_page_token: page.next_page_token }))
}

/// Get an agent
#[cfg_attr(test, utoipa::path(get, path = "/v1/agents/{agent}", tag = "cluster", responses((status = 200, body = Agent))))]
async fn get_agent(
    caller: Caller,
    Path(agent): Path<String>,
    _query: Query<NoQuery>,
) -> Result<Json<Agent>, ApiError> {
    let found = caller.client.get_agent(agent, v1::ReadOptions::default()).await?;
    Ok(Json(found.agent.unwrap_or_default().into()))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ClusterCapacity {
    total: Amount,
    /// What all sandboxes reserve, which may be less than their limits.
    allocated: Amount,
    /// What new sandboxes can use, on agents that are ready and not cordoned.
    free: Amount,
    sandboxes: u64,
    /// The sandboxes that wait for capacity.
    pending: u64,
    revision: u64,
    agent_count: u64,
    lost_agent_count: u64,
    /// Up to `max_agents` of them: first the lost ones, then the others that get no new sandboxes, then the rest.
    agents: Vec<Agent>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct CapacityQuery {
    /// How many agents the response describes. Defaults to none.
    max_agents: u32,
}

/// Get the capacity of all agents
#[cfg_attr(test, utoipa::path(get, path = "/v1/capacity", tag = "cluster", params(CapacityQuery),
    responses((status = 200, body = ClusterCapacity))))]
async fn get_capacity(
    caller: Caller,
    Query(CapacityQuery { max_agents }): Query<CapacityQuery>,
) -> Result<Json<ClusterCapacity>, ApiError> {
    let found = caller.client.capacity_summary(max_agents, v1::ReadOptions::default()).await?;
    let mut agents = found.agents;
    let agent_count = agents.len() as u64 + found.more_agents;
    // An older node returns all agents by id, and does not count the lost ones.
    let is_lost = |agent: &v1::Agent| agent.status() == v1::AgentStatus::Lost;
    let lost_agent_count =
        found.lost_agents.unwrap_or_else(|| agents.iter().filter(|agent| is_lost(agent)).count() as u64);
    agents.sort_by_key(|agent| (!is_lost(agent), !agent.cordoned && agent.pressure.is_empty()));
    agents.truncate(max_agents as usize);
    Ok(Json(ClusterCapacity {
        total: found.total.into(),
        allocated: found.allocated.into(),
        free: found.free.into(),
        sandboxes: found.sandboxes,
        pending: found.pending,
        revision: found.revision,
        agent_count,
        lost_agent_count,
        agents: convert_all(agents),
    }))
}
