//! Explains reservations, devices and a lack of slots.

use super::Diagnosis;
use crate::placement::lacks_only_slots;
use crate::spec::shared_spec::Shape;
use crate::state::{Sandbox, State};
use crate::volume::format_size;

impl Diagnosis {
    /// Adds what the sandbox's allocation holds, where its spec does not show that.
    pub(super) fn add_allotment(&mut self, sandbox: &Sandbox) {
        let limits = sandbox.spec.template.resources;
        let reserved = sandbox.reservation().unwrap_or(limits);
        let mut parts = Vec::new();
        if reserved.cpu_millis < limits.cpu_millis {
            parts.push(format!("{}m of its CPU limit of {}m", reserved.cpu_millis, limits.cpu_millis));
        }
        if reserved.memory_bytes < limits.memory_bytes {
            // Rounded up to whole MiB.
            let reserved = reserved.memory_bytes.next_multiple_of(1 << 20).min(limits.memory_bytes);
            parts.push(format!(
                "{} of its memory limit of {}",
                format_size(reserved),
                format_size(limits.memory_bytes)
            ));
        }
        let devices = sandbox.assigned_devices();
        self.summary.extend((!parts.is_empty()).then(|| format!(" It reserves {}.", parts.join(" and "))));
        self.summary.extend((!devices.is_empty()).then(|| format!(" It holds {}.", devices.join(", "))));
    }

    /// Adds that slots are the limit, if an agent has everything else for a waiting sandbox.
    pub(super) fn add_lack_of_slots(&mut self, state: &State, shape: &Shape) {
        let mut of_pool = state.agents().filter(|agent| agent.spec.pool == shape.pool);
        let Some(agent) = of_pool.find(|agent| lacks_only_slots(state, agent, shape)) else { return };
        let id = &agent.spec.agent_id;
        let slots = agent.spec.capacity.slots;
        let sentence = format!(" Slots are the limit: agent {id} has everything else that it needs.");
        self.summary.push_str(&sentence);
        self.advice
            .insert(0, format!("raise the slots of agent {id}: restart it with --slots above {slots}"));
    }
}
