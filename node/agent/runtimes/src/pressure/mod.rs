//! Measures the pressure on an agent, and what each sandbox adds to it. [`Resource`] has the policy.

mod budget;
mod enclosure;
mod growth;
mod kernel_kills;
mod policy;
mod victim;

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::cgroup::{Group, Hierarchy};
use sandkeeper_async::blocking;
use sandkeeper_volumes::disk_space::Space;

pub use self::budget::{Budget, Load};
pub use self::enclosure::Enclosure;
pub use self::growth::{Generation, Growth};
pub use self::kernel_kills::{Culprit, KernelKills};
pub use self::policy::{Demand, Resource, Shortage};
pub use self::victim::Victim;
use crate::runtime::{Footprint, Measurement};
use crate::supply::{self, Supply};

/// Reads one resource of an agent.
#[derive(Clone, Debug)]
pub struct Gauge {
    pub resource: Resource,
    hierarchy: Arc<Hierarchy>,
    /// The control group around the sandboxes, or a directory on the disk of their files.
    place: Option<PathBuf>,
    /// The size of that disk without the blocks that only root may use. It is visible only while other blocks are free.
    usable: Arc<Mutex<Option<u64>>>,
}

impl Gauge {
    /// The gauges of a runtime. One without workloads has none.
    pub fn all(runtime: &dyn Measurement) -> Vec<Self> {
        let Some(hierarchy) = runtime.hierarchy().cloned().map(Arc::new) else { return Vec::new() };
        let group = hierarchy.enclosing_memory_group();
        let places = [(Resource::Memory, group), (Resource::Disk, None), (Resource::Inodes, None)];
        places
            .map(|(resource, place)| Self {
                resource,
                hierarchy: Arc::clone(&hierarchy),
                place,
                usable: Arc::default(),
            })
            .into()
    }

    /// Finds the disk that it reads. False: the agent cannot see it now.
    pub async fn locate(&mut self, runtime: &dyn Measurement) -> bool {
        if self.resource == Resource::Memory {
            return true;
        }
        self.place = runtime.files_dir().await;
        self.place.is_some()
    }

    /// The scarcest supply. `None`: it is unknown or unlimited.
    pub async fn read(&self) -> Option<Supply> {
        let supply = match self.resource {
            Resource::Memory => {
                let group = self.place.clone();
                let all = blocking(move || supply::memory(group.as_deref())).await;
                all.into_iter().min_by_key(|one| self.resource.headroom(*one))?
            }
            Resource::Disk => Supply::bytes(self.space().await?),
            Resource::Inodes => Supply::inodes(self.space().await?),
        };
        (supply.total > 0).then_some(supply)
    }

    /// See [`Shortage::overdraft`].
    pub async fn overdraft(&self) -> u64 {
        if self.resource != Resource::Disk {
            return 0;
        }
        let Some(space) = self.space().await else { return 0 };
        // The disk has been full since the agent started. By default, ext4 keeps 5% for root.
        let usable = self.usable.lock().unwrap_or(space.total / 20 * 19);
        space.used.saturating_sub(usable)
    }

    async fn space(&self) -> Option<Space> {
        let place = self.place.clone()?;
        let space = blocking(move || Space::of(&place)).await.ok()?;
        if space.free > 0 {
            *self.usable.lock() = Some(space.used + space.free);
        }
        Some(space)
    }

    fn group(&self, sandbox: &SandboxSpec) -> Option<Group> {
        self.hierarchy.memory_groups(&sandbox.sandbox_id).pop()
    }

    /// Measures the memory of running sandboxes. One blocking call reads all control groups, because a shortage is urgent.
    pub async fn memory_demands(
        &self,
        runtime: &dyn Measurement,
        sandboxes: &[Arc<SandboxSpec>],
    ) -> Vec<Demand> {
        let groups: Vec<_> = sandboxes.iter().map(|sandbox| self.group(sandbox)).collect();
        let read = |group: Option<Group>| supply::memory_and_swap(&group?.path);
        let amounts: Vec<_> = blocking(move || groups.into_iter().map(read).collect()).await;
        let mut demands = Vec::new();
        for (sandbox, used) in sandboxes.iter().zip(amounts) {
            demands.push(match used {
                Some(used) => {
                    Demand { used, reserved: runtime.reserved_memory(sandbox), ..Demand::default() }
                }
                None => self.demand(runtime, sandbox, false).await,
            });
        }
        demands
    }

    /// Measures a sandbox. Its volumes are its reservation on the disk, and cannot be exceeded, so they are left out.
    pub async fn demand(&self, runtime: &dyn Measurement, sandbox: &SandboxSpec, has_exited: bool) -> Demand {
        let id = &sandbox.sandbox_id;
        let group = self.group(sandbox);
        if self.resource != Resource::Memory {
            let holders = group.zip(self.place.clone());
            let unlinked =
                blocking(move || holders.map(|(group, disk)| Footprint::unlinked(&group, &disk))).await;
            let Footprint { bytes, inodes } = runtime.footprint(id).await.plus(unlinked.unwrap_or_default());
            let limit = runtime.reserved_disk(id);
            let (used, reserved) =
                if self.resource == Resource::Disk { (bytes, limit.bytes) } else { (inodes, limit.inodes) };
            return Demand { used, reserved, growth: 0, has_exited };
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
        Demand { used: used.unwrap_or(0), reserved: runtime.reserved_memory(sandbox), growth: 0, has_exited }
    }
}
