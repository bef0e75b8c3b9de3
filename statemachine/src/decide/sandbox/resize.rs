//! Changing the CPU and memory of a sandbox without a restart.

use crate::access::Amounts;
use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::fleet::capabilities::Capabilities;
use crate::rejection::Rejection;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, Phase, RootFiles, Sandbox};
use crate::values::resources::Resources;
use crate::volume::{VolumeEvent, format_size, machine_volume_bytes};

impl Draft {
    /// The limits that a sandbox gets when a caller asks for these amounts. None: it has them.
    pub(in crate::decide) fn new_size(
        &self,
        sandbox: &Sandbox,
        asked: Resources,
        context: &dyn DecisionContext,
    ) -> Result<Option<Resources>, Rejection> {
        let spec = &sandbox.spec.template;
        let status = &sandbox.status;
        // An amount of 0 stays as it is. In a spec, it means that there is no limit.
        let given = |amount: u64| (amount > 0).then_some(amount);
        let cpu_millis = given(asked.cpu_millis);
        let memory_bytes = given(asked.memory_bytes);
        let new = Resources {
            cpu_millis: cpu_millis.unwrap_or(spec.resources.cpu_millis),
            memory_bytes: memory_bytes.unwrap_or(spec.resources.memory_bytes),
        };
        if new == spec.resources {
            return Ok(None);
        }
        self.check_ceilings(
            &sandbox.spec.name.namespace,
            Amounts { cpu_millis, memory_bytes, ..Amounts::default() },
        )?;
        let shrinks =
            memory_bytes.is_some_and(|new| given(spec.resources.memory_bytes).is_none_or(|old| new < old));
        let holder = sandbox.holder().and_then(|agent| self.state().agent(agent));
        let obstacle = match (status.phase, holder) {
            _ if spec.is_one_off() => Some("it runs a job or a build".to_owned()),
            _ if spec.has_vm_volumes() => Some("a virtual machine with volumes keeps its size".to_owned()),
            _ if shrinks && (sandbox.is_saving() || self.state().saved_memory(sandbox).is_some()) => {
                Some("its saved memory may not fit; resume it first".to_owned())
            }
            (Phase::Stopped | Phase::Failed, _) if status.held.is_empty() => None,
            (Phase::Running, Some(agent)) if status.held.len() == 1 => {
                obstacle_on(agent, sandbox, &self.resized_shape(sandbox, new), context)
            }
            (phase, _) => Some(format!("it is {}; wait until it is running or stopped", phase.as_str())),
        };
        let refused =
            |why| Rejection::FailedPrecondition(format!("cannot resize {}: {why}", sandbox.spec.name));
        obstacle.map_or(Ok(Some(new)), |why| Err(refused(why)))
    }

    /// What the allocation of a sandbox reserves of its new limits. None: all of them, or it has no allocation.
    pub(in crate::decide) fn reservation_after_resize(
        &self,
        sandbox: &Sandbox,
        new: Resources,
    ) -> Option<Resources> {
        self.state().agent(sandbox.holder()?)?.spec.reservation_for(&self.resized_shape(sandbox, new))
    }

    fn resized_shape(&self, sandbox: &Sandbox, new: Resources) -> Shape {
        let mut spec = (*sandbox.spec).clone();
        spec.template_mut().resources = new;
        self.state().shape_of(&spec)
    }

    /// Enlarges the machine volume of a container, so that it can still be saved with these limits.
    pub(in crate::decide) fn grow_machine_volume(
        &mut self,
        cause: &Cause,
        sandbox: &Sandbox,
        new: Resources,
    ) -> Result<(), Rejection> {
        let state = self.state();
        let Some(volume) = state.machine_volume(sandbox) else { return Ok(()) };
        let has_disk = RootFiles::from_spec(&sandbox.spec.template) == RootFiles::Disk;
        let size_bytes = machine_volume_bytes(new.memory_bytes, has_disk, false)
            .map_err(|why| Rejection::invalid("resources.memory_bytes", why))?;
        if size_bytes <= volume.size_bytes {
            return Ok(());
        }
        let growth = size_bytes - volume.size_bytes;
        if let Some(agent) = volume.pinned_to().and_then(|agent| state.agent(agent))
            && state.disk_of(agent).free < growth
        {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot resize {}: saving it would need {} more of disk capacity, which its agent {} lacks; ask for less",
                sandbox.spec.name,
                format_size(growth),
                agent.spec.agent_id
            )));
        }
        let id = volume.id;
        let event = VolumeEvent::Resized { size_bytes };
        self.push_volume(
            &mut cause.consequence(),
            &id,
            Some(sandbox),
            None,
            event,
            "its sandbox has more memory",
        );
        Ok(())
    }
}

/// Why a running sandbox cannot get the limits of `resized` on its agent.
fn obstacle_on(
    agent: &Agent,
    sandbox: &Sandbox,
    resized: &Shape,
    context: &dyn DecisionContext,
) -> Option<String> {
    let spec = &sandbox.spec.template;
    let id = &agent.spec.agent_id;
    let new = resized.resources;
    // A stop terminates a sandbox without volumes.
    let advice = if agent.spec.effective_capabilities().offers(Capabilities::KEEP_FILES, &spec.shape()) {
        "stop it with --keep-files, resize it, and start it again"
    } else if spec.mounts().is_empty() {
        "create another sandbox"
    } else {
        "stop it, resize it, and start it again"
    };
    let most = largest_limits(agent, sandbox, resized);
    Some(if !agent.spec.effective_capabilities().offers(Capabilities::RESIZE, &spec.shape()) {
        format!(
            "only a container of the runtime `oci` with control groups is resized while it runs; {advice}"
        )
    } else if spec.options().shows_limits() {
        format!("its programs have seen its size through --show-limits; {advice}")
    } else if !context.is_connected(id) {
        format!("its agent {id} is not connected; try again")
    } else if new.cpu_millis > most.cpu_millis {
        format!("its agent {id} has at most {}m of CPU for it; ask for less, or {advice}", most.cpu_millis)
    } else if new.memory_bytes > most.memory_bytes {
        // Rounded down to whole MiB.
        let most = format_size(most.memory_bytes >> 20 << 20);
        format!("its agent {id} has at most {most} of memory for it; ask for less, or {advice}")
    } else {
        return None;
    })
}

/// The largest limits that fit into the agent's total, and whose reservation fits beside its other sandboxes.
fn largest_limits(agent: &Agent, sandbox: &Sandbox, resized: &Shape) -> Resources {
    let old = sandbox.spec.template.resources;
    let reserved = sandbox.reservation().unwrap_or(old);
    let free = agent.free();
    let total = agent.spec.capacity;
    let most = agent.spec.ratios_for(resized).largest_limits(Resources {
        cpu_millis: free.cpu_millis + reserved.cpu_millis,
        memory_bytes: free.memory_bytes + reserved.memory_bytes,
    });
    // An agent may have returned with less capacity than a limit that stays as it is.
    Resources {
        cpu_millis: most.cpu_millis.min(total.cpu_millis.max(old.cpu_millis)),
        memory_bytes: most.memory_bytes.min(total.memory_bytes.max(old.memory_bytes)),
    }
}
