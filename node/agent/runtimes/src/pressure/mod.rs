//! Measures the pressure on an agent, and what each sandbox adds to it. [`Resource`] has the policy.

mod policy;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::shim::cgroup::{Group, Hierarchy};
use sandkeeper_async::blocking;

pub use self::policy::{Demand, Resource};
use crate::runtime::{Footprint, Runtime};
use crate::supply::{self, Supply};

/// Reads one resource of an agent.
#[derive(Clone, Debug)]
pub struct Gauge {
    pub resource: Resource,
    hierarchy: Arc<Hierarchy>,
    /// The control group around the sandboxes, or a directory on the disk of their files.
    place: Option<PathBuf>,
}

impl Gauge {
    /// The gauges of a runtime. One without workloads has none.
    pub fn all(runtime: &impl Runtime) -> Vec<Self> {
        let Some(hierarchy) = runtime.hierarchy().cloned().map(Arc::new) else { return Vec::new() };
        let group = hierarchy.enclosing_memory_group();
        let places = [(Resource::Memory, group), (Resource::Disk, None), (Resource::Inodes, None)];
        places.map(|(resource, place)| Self { resource, hierarchy: Arc::clone(&hierarchy), place }).into()
    }

    /// Finds the disk that it reads. False: the agent cannot see it now.
    pub async fn locate(&mut self, runtime: &impl Runtime) -> bool {
        if self.resource == Resource::Memory {
            return true;
        }
        self.place = runtime.files_dir().await;
        self.place.is_some()
    }

    /// The scarcest supply. `None`: it is unknown or unlimited.
    pub async fn read(&self) -> Option<Supply> {
        let (resource, place) = (self.resource, self.place.clone());
        let read = move || match resource {
            Resource::Memory => {
                supply::memory(place.as_deref()).into_iter().min_by_key(|one| resource.headroom(*one))
            }
            Resource::Disk => Some(supply::disk(&place?)?.0),
            Resource::Inodes => Some(supply::disk(&place?)?.1),
        };
        blocking(read).await.filter(|supply| supply.total > 0)
    }

    fn group(&self, sandbox: &SandboxSpec) -> Option<Group> {
        self.hierarchy.memory_groups(&sandbox.sandbox_id).pop()
    }

    /// Measures a sandbox. Its volumes are its reservation on the disk, and cannot be exceeded, so they are left out.
    pub async fn demand(&self, runtime: &impl Runtime, sandbox: &SandboxSpec, has_exited: bool) -> Demand {
        let (id, group) = (&sandbox.sandbox_id, self.group(sandbox));
        if self.resource != Resource::Memory {
            let holders = group.zip(self.place.clone());
            let unlinked =
                blocking(move || holders.map(|(group, disk)| Footprint::unlinked(&group, &disk))).await;
            let Footprint { bytes, inodes } = runtime.footprint(id).await.plus(unlinked.unwrap_or_default());
            let limit = runtime.reserved_disk(id);
            let (used, reserved) =
                if self.resource == Resource::Disk { (bytes, limit.bytes) } else { (inodes, limit.inodes) };
            return Demand { used, reserved, has_exited };
        }
        if has_exited {
            return Demand::default();
        }
        let mut used = blocking(move || supply::memory_and_swap(&group?.path)).await;
        if used.is_none()
            && let Ok(subject) = runtime.subject(id).await
        {
            used = subject.memory_bytes(id.clone()).await;
        }
        Demand { used: used.unwrap_or(0), reserved: runtime.reserved_memory(sandbox), has_exited }
    }
}

/// Notices when the kernel's OOM killer was faster than the agent.
#[derive(Debug, Default)]
pub struct KernelKills {
    of_host: Option<u64>,
    /// By sandbox and generation. `None`: they have not been counted yet, so the kills may be old.
    of_sandboxes: Option<HashMap<(String, u64), u64>>,
}

impl KernelKills {
    /// Whether the kernel has killed any process of the host since the last call. True for the first call.
    pub fn are_new(&mut self) -> bool {
        let kills = supply::oom_kills();
        self.of_host.replace(kills) != Some(kills)
    }

    /// The one of these sandboxes that has just exhausted the memory, with its peak use. They have no memory limit.
    pub async fn culprit(
        &mut self,
        gauge: &Gauge,
        sandboxes: Vec<Arc<SandboxSpec>>,
    ) -> Option<(Arc<SandboxSpec>, Demand)> {
        let reader = gauge.clone();
        let count = move |sandbox: Arc<SandboxSpec>| {
            let group = reader.group(&sandbox)?;
            let kills = Some(group.oom_kills()).filter(|kills| *kills > 0)?;
            let peak = supply::number(&group.path, &["memory.peak", "memory.max_usage_in_bytes"])?;
            Some((
                sandbox,
                kills,
                peak,
                supply::number(&group.path, &["memory.current", "memory.usage_in_bytes"])?,
            ))
        };
        let hit: Vec<_> = blocking(move || sandboxes.into_iter().filter_map(count).collect()).await;
        let key = |sandbox: &SandboxSpec| (sandbox.sandbox_id.clone(), sandbox.generation);
        let known = self
            .of_sandboxes
            .replace(hit.iter().map(|(sandbox, kills, ..)| (key(sandbox), *kills)).collect())?;
        let now = gauge.read().await?;
        hit.into_iter()
            .filter(|(sandbox, kills, peak, used)| {
                known.get(&key(sandbox)) != Some(kills) && policy::caused_kill(now, *peak, *used)
            })
            .map(|(sandbox, _, used, _)| (sandbox, Demand { used, ..Demand::default() }))
            .max_by_key(|(_, demand)| demand.used)
    }
}
