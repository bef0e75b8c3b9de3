//! Writes the refusals of an agent's egress proxy to the audit log.

use std::sync::atomic::Ordering;

use sandkeeper_proto::v1::{self, EgressProtocol};
use sandkeeper_statemachine::{AgentId, SandboxId};
use sandkeeper_telemetry::audit::{DROPPED_REFUSALS, log_egress_refusal};

use super::gate::AgentGate;

/// The most refusals that an agent may send in a heartbeat.
const MAX_REFUSALS: usize = 256;

pub(super) fn log(heartbeat: &v1::Heartbeat, agent: &AgentId, gate: &AgentGate) {
    DROPPED_REFUSALS.fetch_add(heartbeat.dropped_egress_refusals, Ordering::Relaxed);
    for refusal in heartbeat.egress_refusals.iter().take(MAX_REFUSALS) {
        let Ok(id) = refusal.sandbox_id.parse::<SandboxId>() else { continue };
        let Some(entry) = &refusal.entry else { continue };
        // The agent does not learn the name that a claim gives a sandbox.
        let name = gate.replica.look(|view| {
            let sandbox = view.state.sandbox(&id)?;
            let mut holders = sandbox.status.held.iter().map(|held| &held.agent).chain(&sandbox.status.agent);
            holders.any(|holder| holder == agent).then(|| sandbox.spec.name.clone())
        });
        let namespace = name.as_ref().map_or_default(|name| name.namespace.to_string());
        let protocol = Some(entry.protocol()).filter(|protocol| *protocol != EgressProtocol::Unspecified);
        log_egress_refusal(&namespace, |line| {
            line.add_some("sandbox", name.map(|name| name.name))
                .add("sandbox_id", &id)
                .add("agent", agent)
                .add_some("protocol", protocol.map(|protocol| format!("{protocol:?}").to_lowercase()))
                .add("host", &entry.host)
                .add_some("port", Some(entry.port).filter(|port| *port != 0))
                .add("count", entry.count)
                .add("detail", &entry.reason);
        });
    }
}
