//! An agent's record. Its allocated capacity is derived from the sandboxes' allocations.

use std::sync::Arc;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::{digest_of, tags};
use crate::fleet::agent_spec::AgentSpec;
use crate::fleet::pressure::Pressure;
use crate::spec::devices::{DeviceRequest, assign};
use crate::state::sandbox::Held;
use crate::values::ids::{Digest, Revision, Timestamp};
use crate::values::resources::{Capacity, Resources};

/// The liveness of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentStatus {
    /// It is sending heartbeats.
    Ready,
    /// Its heartbeats have timed out.
    Lost,
}

/// An agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    /// Its registration data.
    pub spec: Arc<AgentSpec>,
    /// Its liveness.
    pub status: AgentStatus,
    /// It gets no new sandboxes.
    pub cordoned: bool,
    /// A human-readable reason for its status.
    pub reason: String,
    /// When it became LOST, if it is.
    pub lost_since: Option<Timestamp>,
    /// It is LOST, and an operator has allowed recovery of its sandboxes even though many agents were lost with it.
    pub recovery_resumed: bool,
    /// What it has nearly run out of.
    #[serde(with = "tags::Pressure")]
    pub pressure: Option<Pressure>,
    /// Set if it is LOST because its machine has reported an orderly shutdown, which is most likely a reboot.
    #[serde(with = "tags::ShutDown")]
    pub shut_down: Option<()>,
    /// The revision of the last change to the fields above.
    pub revision: Revision,
    /// The sum of what the unreleased allocations reserve. Derived.
    pub allocated: Capacity,
    /// The host ports that they hold. Derived.
    pub ports: OrdSet<u16>,
    /// The sum of their limits, which exceeds what they reserve if the agent is overcommitted. Derived.
    #[serde(skip)]
    pub limits: Resources,
    /// The devices that they hold. Derived.
    #[serde(skip)]
    pub(crate) held_devices: OrdSet<SmolStr>,
    /// The number of its ALLOCATED and RUNNING sandboxes. Derived.
    pub(crate) live: u64,
}

impl Agent {
    /// The record without the fields that are derived from sandboxes.
    pub(crate) fn without_derived(self) -> Self {
        Self {
            allocated: Capacity::default(),
            ports: OrdSet::new(),
            limits: Resources::default(),
            held_devices: OrdSet::new(),
            live: 0,
            ..self
        }
    }

    /// Its free capacity.
    pub fn free(&self) -> Capacity {
        self.spec.capacity.left(self.allocated)
    }

    /// Adds an allocation of a sandbox with these limits to the derived fields. Returns false if the agent cannot have
    /// provided it: a sum overflows, or a port or a device has a holder already.
    pub(crate) fn add_allocation(&mut self, held: &Held, limits: Resources) -> bool {
        let limits = self.spec.taken_by(limits);
        let reserved = Capacity::of(held.reservation().unwrap_or(limits));
        let Some(allocated) = self.allocated.checked_plus(reserved) else { return false };
        self.allocated = allocated;
        self.count_limits(limits, u64::wrapping_add);
        let mut is_exclusive = true;
        for published in &held.connection.ports {
            is_exclusive &= self.ports.insert(published.host_port).is_none();
        }
        for name in held.devices() {
            is_exclusive &= self.held_devices.insert(name.clone()).is_none();
        }
        is_exclusive
    }

    /// Undoes [`Self::add_allocation`].
    pub(crate) fn remove_allocation(&mut self, held: &Held, limits: Resources) {
        let limits = self.spec.taken_by(limits);
        self.allocated = self.allocated.minus(Capacity::of(held.reservation().unwrap_or(limits)));
        self.count_limits(limits, u64::wrapping_sub);
        for published in &held.connection.ports {
            self.ports.remove(&published.host_port);
        }
        for name in held.devices() {
            self.held_devices.remove(name);
        }
    }

    /// A damaged snapshot may have any limits, so `count` wraps.
    fn count_limits(&mut self, limits: Resources, count: fn(u64, u64) -> u64) {
        self.limits.cpu_millis = count(self.limits.cpu_millis, limits.cpu_millis);
        self.limits.memory_bytes = count(self.limits.memory_bytes, limits.memory_bytes);
    }

    /// The devices that it offers and that no allocation holds, by name.
    pub(crate) fn free_devices(&self) -> impl Iterator<Item = &SmolStr> {
        self.spec.devices().iter().filter(|name| !self.held_devices.contains(*name))
    }

    /// The free devices that a new allocation gets for these requests.
    ///
    /// # Errors
    /// The first request for which it has too few.
    pub(crate) fn choose_devices<'r>(
        &self,
        requests: &'r [DeviceRequest],
    ) -> Result<Vec<SmolStr>, &'r DeviceRequest> {
        assign(requests, self.free_devices())
    }

    /// Whether it may get new sandboxes.
    pub fn schedulable(&self) -> bool {
        self.status == AgentStatus::Ready && !self.cordoned && self.pressure.is_none()
    }

    /// Whether it is READY and holds no allocation.
    pub(crate) fn is_vacant(&self) -> bool {
        self.status == AgentStatus::Ready && self.allocated.slots == 0
    }

    /// Marks it READY, and clears the record of its loss.
    pub(crate) fn return_to_ready(&mut self) {
        self.status = AgentStatus::Ready;
        self.lost_since = None;
        self.shut_down = None;
        self.recovery_resumed = false;
    }

    /// Whether it is LOST and has sandboxes that are not marked LOST yet.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.status == AgentStatus::Lost && self.live > 0
    }

    /// Its load in 65,536ths: the highest utilization among slots, CPU and memory. Ranking by slots alone would put
    /// agents with a few large sandboxes first, and every create would check them in vain.
    pub(crate) fn load(&self) -> u32 {
        let taken = self.allocated;
        let total = self.spec.capacity;
        let share = |taken: u64, total: u64| (taken << 16) / total.max(1);
        let memory = share(taken.memory_bytes >> 20, total.memory_bytes >> 20);
        let most = share(taken.slots, total.slots).max(share(taken.cpu_millis, total.cpu_millis)).max(memory);
        u32::try_from(most).unwrap_or(u32::MAX)
    }

    pub(crate) fn digest(&self) -> Digest {
        let loss = (self.lost_since, self.recovery_resumed);
        let fixed = ("agent", &self.spec, self.status, self.cordoned, &self.reason, loss, self.revision);
        // Tagged fields are hashed only if they are set, so that a record without them keeps its digest.
        if self.shut_down.is_some() {
            return digest_of(&(fixed, self.pressure, "shut down"));
        }
        self.pressure.map_or_else(|| digest_of(&fixed), |pressure| digest_of(&(fixed, pressure)))
    }
}
