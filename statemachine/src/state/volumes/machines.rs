//! Which sandboxes can save their memory, and what they have saved.

use crate::spec::shared_spec::{Shape, SharedSpec};
use crate::state::{Agent, AgentStatus, Phase, Sandbox, State, Suspension, Volume};
use crate::version::BOXES_SINCE;
use crate::volume::SavedMemory;

/// The runtime class of virtual machines. It counts only while no agent could run a sandbox.
const VM_CLASS: &str = "qemu";

impl State {
    /// The machine volume of a sandbox. A virtual machine has one if it has any volume, and a container if it saves its memory.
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

    /// Whether the store has the memory and the files that a sandbox continues from. That holds until it is RUNNING
    /// again, so concurrent forks share one save.
    pub(crate) fn can_copy_memory(&self, sandbox: &Sandbox) -> bool {
        let status = &sandbox.status;
        (status.is_saved() || matches!(status.phase, Phase::Pending | Phase::Allocated))
            && self.saved_memory(sandbox).is_some()
            && !self.volumes_of(sandbox).any(Volume::is_ahead_of_store)
    }

    /// Whether a sandbox with a machine volume runs, is about to continue, or is still being uploaded.
    pub fn has_memory_outside_store(&self, sandbox: &Sandbox) -> bool {
        let continues = self.saved_memory(sandbox).is_some() && sandbox.status.phase != Phase::Failed;
        (sandbox.status.phase == Phase::Running || continues) && !self.can_copy_memory(sandbox)
    }

    /// Whether a sandbox has saved memory that none of the agents that could run it can restore. Lost agents count only
    /// if there are no others.
    pub(crate) fn lacks_compatible_agent(&self, sandbox: &Sandbox) -> bool {
        let Some(memory) = self.saved_memory(sandbox) else { return false };
        let shape = sandbox.spec.template.shape();
        let capable = || self.agents().filter(|agent| agent.spec.could_run(&shape));
        let is_live = |agent: &Agent| agent.status == AgentStatus::Ready;
        let counts_lost = !capable().any(is_live);
        !capable().any(|agent| (counts_lost || is_live(agent)) && agent.spec.has_feature(&memory.machine))
    }

    /// The agent of a running sandbox with a machine volume, if another agent with a free slot could restore what it saves.
    pub(crate) fn memory_source(&self, sandbox: &Sandbox) -> Option<&Agent> {
        sandbox.spec.template.machine_mount()?;
        let runs =
            sandbox.status.phase == Phase::Running && sandbox.status.suspension != Some(Suspension::Frozen);
        let source =
            self.agent(sandbox.holder()?).filter(|source| runs && machines(source).next().is_some())?;
        let shape = sandbox.spec.template.shape();
        let mut others = self.ready_agents(&shape.pool);
        others.any(|other| other.restores_memory_of(source) && other.spec.could_run(&shape)).then_some(source)
    }

    /// Whether a new sandbox becomes a virtual machine: every agent that could run it has only those. A virtual machine
    /// marks its volumes for good, so this is never left to placement.
    pub(crate) fn runs_as_vm(&self, template: &SharedSpec) -> bool {
        if self.cluster_version() < BOXES_SINCE
            || template.image.is_empty()
            || template.options().saves_memory()
        {
            return false;
        }
        let shape = Shape { volumes: None, ..template.shape() };
        let mut capable = self.agents().filter(|agent| agent.spec.could_run(&shape)).peekable();
        match capable.peek() {
            Some(_) => capable.all(has_vms),
            None => template.runtime_class.as_deref() == Some(VM_CLASS),
        }
    }

    /// Whether a new sandbox could be saved, and an agent has a free slot for it. It is cheap in a fleet of containers.
    pub(in crate::state) fn could_start_saveable(&self, template: &SharedSpec) -> bool {
        let first = || {
            let shape = template.shape();
            self.ready_agents(&template.pool).find(|agent| agent.spec.could_run(&shape))
        };
        if template.options().saves_memory() {
            return first().is_some();
        }
        !template.image.is_empty() && first().is_some_and(has_vms) && self.runs_as_vm(template)
    }
}

impl Agent {
    /// The state does not record which kind of machine a running sandbox has, so this needs every kind of `source`.
    pub(crate) fn restores_memory_of(&self, source: &Self) -> bool {
        machines(source).all(|machine| self.spec.has_feature(machine))
    }
}

fn machines(agent: &Agent) -> impl Iterator<Item = &str> {
    let features = agent.spec.effective_capabilities().features.iter();
    features.map(|name| &**name).filter(|name| name.starts_with(SavedMemory::MACHINE_PREFIX))
}

fn has_vms(agent: &Agent) -> bool {
    agent.spec.runs_virtual_machines()
}
