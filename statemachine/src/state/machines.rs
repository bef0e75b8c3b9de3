//! Which sandboxes are virtual machines, and what they have saved.

use super::{Agent, Sandbox, State, Volume};
use crate::capabilities::Capabilities;
use crate::template::{Shape, Template};
use crate::version::BOXES_SINCE;
use crate::volume::SavedMemory;

/// The runtime class of virtual machines. It counts only while no agent could run a sandbox.
const VM_CLASS: &str = "qemu";

impl State {
    /// The machine volume of a sandbox. A virtual machine has one if it has any volume.
    pub fn machine_volume(&self, sandbox: &Sandbox) -> Option<&Volume> {
        self.volume(&sandbox.spec.template.machine_mount()?.volume)
    }

    /// The memory from which a sandbox's next or starting generation continues.
    pub fn saved_memory(&self, sandbox: &Sandbox) -> Option<&SavedMemory> {
        self.machine_volume(sandbox)?.memory.as_ref()
    }

    /// Whether a sandbox is saved, and the heads of its volumes are those of its memory.
    pub fn is_saved_in_store(&self, sandbox: &Sandbox) -> bool {
        sandbox.status.is_saved()
            && self.saved_memory(sandbox).is_some()
            && self.volumes_of(sandbox).all(|volume| volume.pin.is_none())
    }

    /// Whether any agent could restore this memory, even one that is lost or full.
    pub(crate) fn can_restore(&self, memory: &SavedMemory) -> bool {
        self.agents().any(|agent| agent.spec.effective_capabilities().features.contains(&memory.machine))
    }

    /// Whether a new sandbox becomes a virtual machine: every agent that could run it has only those. A virtual machine
    /// marks its volumes for good, so this is never left to placement.
    pub(crate) fn runs_as_vm(&self, template: &Template) -> bool {
        if self.cluster_version() < BOXES_SINCE || template.image.is_empty() {
            return false;
        }
        let shape = Shape { volumes: None, ..template.shape() };
        let mut capable = self.agents().filter(|agent| could_run(agent, &shape)).peekable();
        match capable.peek() {
            Some(_) => capable.all(has_vms),
            None => template.runtime_class.as_deref() == Some(VM_CLASS),
        }
    }

    /// Like [`Self::runs_as_vm`], if an agent has a free slot for it. It is cheap in a fleet of containers.
    pub(super) fn could_start_vm(&self, template: &Template) -> bool {
        let first_is_vm = || {
            let shape = template.shape();
            self.ready_agents(&template.pool).find(|agent| could_run(agent, &shape)).is_some_and(has_vms)
        };
        !template.image.is_empty() && first_is_vm() && self.runs_as_vm(template)
    }
}

fn could_run(agent: &Agent, shape: &Shape) -> bool {
    agent.spec.pool == shape.pool
        && shape.agent_selector.iter().all(|(key, value)| agent.spec.labels.get(key) == Some(value))
        && agent.spec.effective_capabilities().missing(shape).is_none()
}

fn has_vms(agent: &Agent) -> bool {
    agent.spec.effective_capabilities().features.contains(Capabilities::VIRTUAL_MACHINES)
}
