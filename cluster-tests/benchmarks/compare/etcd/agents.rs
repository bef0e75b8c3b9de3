//! The agent and sandbox records stored in etcd, modelled on Sandkeeper's.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::compare::ours::SLOTS;

/// An agent record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Agent {
    /// The etcd key.
    pub key: String,
    /// Total slots.
    pub slots: u64,
    /// Allocated slots.
    pub allocated: u64,
    cpu_millis: u64,
    memory_bytes: u64,
}

impl Agent {
    /// An agent without sandboxes.
    pub fn empty(number: u64) -> Self {
        let key = format!("agents/agent-{number}");
        Self { key, slots: SLOTS, allocated: 0, cpu_millis: 8_000, memory_bytes: 8 << 30 }
    }
}

#[derive(Serialize)]
struct Sandbox<'a> {
    id: String,
    namespace: &'static str,
    name: &'a str,
    phase: &'static str,
    agent_id: &'a str,
    generation: u64,
    command: [&'static str; 2],
    labels: [(&'static str, &'static str); 1],
    created_nanos: u128,
}

/// The record of a new sandbox on an agent.
pub fn sandbox(name: &str, agent: &str) -> Vec<u8> {
    let created = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    encode(&Sandbox {
        id: Uuid::new_v4().simple().to_string(),
        namespace: "default",
        name,
        phase: "ALLOCATED",
        agent_id: agent,
        generation: 1,
        command: ["sleep", "infinity"],
        labels: [("sandkeeper-bench", "compare")],
        created_nanos: created.as_nanos(),
    })
}

/// Encodes a record as JSON.
pub fn encode(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("records contain only strings and numbers")
}
