//! Offers the devices of CDI files, and gives them to containers.

mod holders;
mod spec;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_devices::{Inventory, Offer, Sources};
use sandkeeper_agent_settings::AgentConfig;
use sandkeeper_agent_shim::cgroup::{self, Group};
use sandkeeper_agent_shim::container::{ContainerSpec, Flavor};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::OfferedDevices;
use serde_json::Value;
use tokio::sync::watch;

use self::holders::Holders;
pub(super) use self::spec::{Plan, void_visible_devices};
use super::Containers;
use crate::runtime::child_workload::Shims;
use crate::runtime::container::class_of;
use crate::runtime::images::StartError;

/// The pause between two scans of the CDI files.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The devices of an agent whose settings name some kinds.
#[derive(Debug)]
pub(super) struct Devices {
    sources: Arc<Sources>,
    pub(super) offered: watch::Receiver<OfferedDevices>,
    pub(super) holders: Holders,
    /// The path of mount(8).
    mount_program: Option<PathBuf>,
}

impl Devices {
    /// Scans once, and then keeps scanning until the runtime is released. `None`: the agent offers no kinds.
    pub(super) async fn open(agent: &AgentConfig, shims: &Arc<Shims>) -> Option<Self> {
        if agent.device_kinds.is_empty() {
            return None;
        }
        let sources = Arc::new(Sources { kinds: agent.device_kinds.clone(), dirs: agent.cdi_dirs.clone() });
        let (sender, offered) = watch::channel(OfferedDevices::default());
        publish(&sources, &sender).await;
        let scanned = Arc::clone(&sources);
        let owner = Arc::clone(shims);
        shims.guards.spawn(async move {
            let scanning = async {
                loop {
                    tokio::time::sleep(SCAN_INTERVAL).await;
                    publish(&scanned, &sender).await;
                }
            };
            owner.guards.unless_released::<()>(scanning).await;
        });
        let earlier = Arc::clone(shims);
        let holders = blocking(move || Holders::recorded(&earlier)).await;
        let mount_program = blocking(|| sandkeeper_system::programs::find("mount")).await;
        Some(Self { sources, offered, holders, mount_program })
    }
}

async fn scan(sources: &Arc<Sources>) -> Inventory {
    let sources = Arc::clone(sources);
    blocking(move || Inventory::scan(&sources)).await
}

/// Scans, and logs and sends what has changed.
async fn publish(sources: &Arc<Sources>, sender: &watch::Sender<OfferedDevices>) {
    let Offer { names, errors } = scan(sources).await.offer();
    let before = sender.borrow().clone();
    for error in errors.iter().filter(|error| !before.errors.contains(error)) {
        tracing::warn!(error, "cannot offer some devices");
    }
    if names != before.names {
        tracing::info!(devices = names.join(", "), "the offered devices have changed");
    }
    let offered = OfferedDevices { names, errors };
    if offered != before {
        sender.send_replace(offered);
    }
}

impl Containers {
    /// Rejects a sandbox that cannot have its devices on any such agent.
    pub(super) fn admit_devices(&self, sandbox: &SandboxSpec) -> Result<(), SpecRefusal> {
        let is_gvisor = class_of(sandbox, &self.programs)?.flavor == Flavor::Runsc;
        if !sandbox.devices.is_empty() && (is_gvisor || sandbox.saves_memory() || sandbox.build) {
            return Err("devices cannot be combined with gVisor, saved memory or a build".into());
        }
        Ok(())
    }

    /// Makes a container the holder of its devices, and plans their edits for its `user`. A device that is gone or still
    /// held is this host's fault.
    pub(super) async fn claim_devices(
        &self,
        sandbox: &SandboxSpec,
        container: &mut ContainerSpec,
        user: &Value,
    ) -> Result<Option<Plan>, StartError> {
        if sandbox.devices.is_empty() {
            return Ok(None);
        }
        let devices = self.devices.as_ref();
        let devices =
            devices.ok_or_else(|| StartError::here("this agent offers no devices; set --device-kind"))?;
        // The last scan may be seconds old.
        let edits = scan(&devices.sources).await.edits(&sandbox.devices).map_err(StartError::here)?;
        let plan = Plan::new(edits, user, self.ids.for_sandbox(sandbox), devices.mount_program.clone())?;
        let mut record = plan.record();
        devices.holders.claim(&self.shims, sandbox, record.nodes.clone()).await?;

        // runc applies the rules of the OCI spec, and a nesting container has a filter of its own.
        if container.program.flavor == Flavor::Crun && !container.overlay.rootless && !sandbox.nesting() {
            record.group = self.device_group(&sandbox.sandbox_id);
            container
                .other_groups
                .extend(record.group.clone().map(|path| Group { path, settings: Vec::new() }));
        }
        container.devices = Some(record);
        Ok(Some(plan))
    }

    /// A sandbox's group of the version 1 controller `devices`, if the host has that.
    fn device_group(&self, sandbox_id: &str) -> Option<PathBuf> {
        let own = self.own_group.as_ref()?;
        let mount =
            cgroup::mounts().ok()?.iter().find(|mount| mount.super_options.contains_key("devices"))?;
        Some(mount.mount_point.join(own).join(sandbox_id))
    }
}
