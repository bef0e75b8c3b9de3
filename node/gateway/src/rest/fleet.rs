//! Agents and their capacity. A token with a namespace may not read them.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::Serialize;

use super::call::NoQuery;
use super::operation::{Operation, operations};
use super::values::{Time, all, enumeration};
use crate::auth::Caller;
use crate::error::ApiError;
use crate::extract::{Json, Path, Query};

pub(super) fn routes() -> Vec<Operation> {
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
    total: Amount,
    allocated: Amount,
    free: Amount,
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
        let status = AgentStatus::of(wire.status());
        let v1::Capabilities { features, runtime_classes } = wire.capabilities.unwrap_or_default();
        Self {
            id: wire.agent_id,
            status,
            reason: wire.reason,
            lost_since: Time::of(wire.lost_since),
            connected: wire.connected,
            cordoned: wire.cordoned,
            draining: wire.drain.is_some(),
            pressure: wire.pressure,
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
}

/// List agents
#[cfg_attr(test, utoipa::path(get, path = "/v1/agents", tag = "cluster", responses((status = 200, body = AgentList))))]
async fn list_agents(caller: Caller, _query: Query<NoQuery>) -> Result<Json<AgentList>, ApiError> {
    Ok(Json(AgentList { agents: all(caller.client.list_agents(v1::ReadOptions::default()).await?.agents) }))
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
    allocated: Amount,
    /// What new sandboxes can use, on agents that are ready and not cordoned.
    free: Amount,
    sandboxes: u64,
    /// The sandboxes that wait for capacity.
    pending: u64,
    revision: u64,
}

/// Get the capacity of all agents
#[cfg_attr(test, utoipa::path(get, path = "/v1/capacity", tag = "cluster", responses((status = 200, body = ClusterCapacity))))]
async fn get_capacity(caller: Caller, _query: Query<NoQuery>) -> Result<Json<ClusterCapacity>, ApiError> {
    let v1::GetCapacityResponse { total, allocated, free, sandboxes, pending, revision, .. } =
        caller.client.capacity(v1::ReadOptions::default()).await?;
    let (total, allocated, free) = (total.into(), allocated.into(), free.into());
    Ok(Json(ClusterCapacity { total, allocated, free, sandboxes, pending, revision }))
}
