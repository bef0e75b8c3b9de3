//! An agent's registration data.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;
use crate::fleet::capabilities::Capabilities;
use crate::spec::network::{NetworkMode, PortRange};
use crate::spec::shared_spec::Shape;
use crate::values::ids::{AgentId, Incarnation, Label};
use crate::values::overcommit::Overcommit;
use crate::values::resources::{Capacity, DEFAULT_VM_MEMORY_BYTES, Resources};
use crate::values::text_map::Labels;
use crate::version::{DEVICES_SINCE, HOST_DIRS_SINCE, TAGGED_FIELDS_SINCE, VOLUMES_SINCE};

/// What an agent declares when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSpec {
    /// Its name.
    pub agent_id: AgentId,
    /// Its ledger and start count.
    pub incarnation: Incarnation,
    /// Its total capacity.
    pub capacity: Capacity,
    /// Its disk space for volumes, in bytes. None: it has none.
    #[serde(with = "tags::DiskBytes")]
    pub disk_bytes: Option<u64>,
    /// Matched against a sandbox's agent selector.
    pub labels: Labels,
    /// The pool that it belongs to.
    pub pool: Label,
    /// The name of its runtime.
    pub runtime: String,
    /// What it can run; None if it declared nothing. Read it through [`Self::effective_capabilities`].
    #[serde(with = "tags::Capabilities")]
    pub capabilities: Option<Capabilities>,
    /// The sorted CDI names of the devices that it offers; never an empty list. Read it through [`Self::devices`].
    #[serde(with = "tags::Devices")]
    pub devices: Option<Vec<SmolStr>>,
    /// The version of its program.
    pub version: String,
    /// The host at which its sandboxes' ports are reached.
    pub host: String,
    /// The network modes that it supports; the first is its default.
    pub networks: Vec<NetworkMode>,
    /// The range from which host ports are assigned.
    pub port_range: PortRange,
}

impl AgentSpec {
    /// An agent of the default pool, with host networking and nothing else set.
    pub fn new(agent_id: AgentId, incarnation: Incarnation, capacity: Capacity) -> Self {
        Self {
            agent_id,
            incarnation,
            capacity,
            disk_bytes: None,
            labels: Labels::new(),
            pool: Label::default_name(),
            runtime: String::new(),
            capabilities: None,
            devices: None,
            version: String::new(),
            host: String::new(),
            networks: vec![NetworkMode::Host],
            port_range: PortRange::default(),
        }
    }

    /// The devices that it offers.
    pub fn devices(&self) -> &[SmolStr] {
        self.devices.as_deref().unwrap_or_default()
    }

    /// Whether it has the pool, labels and capabilities for sandboxes of this shape.
    pub fn could_run(&self, shape: &Shape) -> bool {
        self.pool == shape.pool
            && self.labels.includes(&shape.agent_selector)
            && self.effective_capabilities().missing(shape).is_none()
    }

    /// The resources that a sandbox uses on this agent if it requests `resources`. They equal the request, except that
    /// a virtual machine without a memory limit gets a default size.
    pub fn taken_by(&self, resources: Resources) -> Resources {
        if resources.memory_bytes == 0 && self.runs_virtual_machines() {
            return Resources { memory_bytes: DEFAULT_VM_MEMORY_BYTES, ..resources };
        }
        resources
    }

    /// The ratios that apply to a sandbox of this shape on this agent.
    pub(crate) fn ratios_for(&self, shape: &Shape) -> Overcommit {
        match shape.overcommit {
            // An agent without the feature admits sandboxes by their limits.
            Some(_) if !self.has_feature(Capabilities::RESERVATIONS) => Overcommit::default(),
            Some(ratios) if self.runs_virtual_machines() => ratios.for_virtual_machine(),
            ratios => ratios.unwrap_or_default(),
        }
    }

    /// What a new allocation of this shape takes of the agent's CPU and memory.
    pub(crate) fn reserved_by(&self, shape: &Shape) -> Resources {
        let limits = self.taken_by(shape.resources);
        // Placement asks this of many agents, and most shapes have no ratios.
        if shape.overcommit.is_none() { limits } else { self.ratios_for(shape).reserve(limits) }
    }

    /// Like [`Self::reserved_by`], in the form that events record. None: the limits in full.
    pub(crate) fn reservation_for(&self, shape: &Shape) -> Option<Resources> {
        Some(self.reserved_by(shape)).filter(|reserved| *reserved != self.taken_by(shape.resources))
    }

    /// Whether its [effective capabilities](Self::effective_capabilities) list a feature, whatever the sandbox.
    pub(crate) fn has_feature(&self, name: &str) -> bool {
        self.effective_capabilities().features.contains(name)
    }

    pub(crate) fn runs_virtual_machines(&self) -> bool {
        self.capabilities
            .as_ref()
            .is_some_and(|declared| declared.features.contains(Capabilities::VIRTUAL_MACHINES))
    }

    /// The declared capabilities, or else those implied by its runtime before agents declared any.
    pub fn effective_capabilities(&self) -> &Capabilities {
        self.capabilities.as_ref().unwrap_or_else(|| Capabilities::implied_by(&self.runtime))
    }

    /// The spec without the fields that a cluster of this version lacks, and that its older nodes could not decode. A new
    /// agent may join an old cluster; it registers again after the upgrade.
    pub fn as_recorded(&self, cluster_version: u32) -> Cow<'_, Self> {
        let can_record_host_dirs =
            cluster_version >= HOST_DIRS_SINCE || self.effective_capabilities().host_dirs.is_none();
        let can_record_devices = cluster_version >= DEVICES_SINCE || self.devices.is_none();
        if cluster_version >= VOLUMES_SINCE && can_record_host_dirs && can_record_devices {
            return Cow::Borrowed(self);
        }
        let capabilities = self.capabilities.clone().filter(|_| cluster_version >= TAGGED_FIELDS_SINCE);
        Cow::Owned(Self {
            capabilities: capabilities.map(|declared| Capabilities {
                host_dirs: declared.host_dirs.filter(|_| can_record_host_dirs),
                ..declared
            }),
            devices: None,
            disk_bytes: self.disk_bytes.filter(|_| cluster_version >= VOLUMES_SINCE),
            ..self.clone()
        })
    }
}
