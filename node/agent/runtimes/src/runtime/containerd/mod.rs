//! The runtime `containerd`: each sandbox is a container, under a guard ([`sandkeeper_agent_shim`]).
//!
//! Frozen: it gets fixes, but nothing new. Use the runtime `oci` ([`super::oci`]), which needs no daemon.
//!
//! ```text
//! containerd, namespace `sandkeeper`     a container, its task and its snapshot, each called by the sandbox's id
//! DATA/sandboxes/<sandbox_id>/           guard.json task.json output, and what every guard has ([`super::shim_client`])
//! DATA/supervisors/                      the copies of this program that containers run ([`supervisor`])
//! DATA/logs/<sandbox_id>.log, .log.1     the output
//! DATA/removed/<sandbox_id>              when a container was removed ([`leaked_shims`])
//! ```
//! The labelled container is the record ([`record`]). Its process is a child of containerd's shim, so it survives the
//! agent, the guard and containerd. Each finds it by its id after a restart.
//!
//! Architecture invariant: a container without our labels, or with another agent's, is never touched.

mod create;
mod exec;
mod fifos;
mod freeze;
mod leaked_shims;
mod mount_visibility;
mod record;
mod recover;
mod remove;
mod stats;
mod supervisor;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use containerd_api::Client;
use containerd_api::services::containers::v1::{Container, GetContainerRequest, UpdateContainerRequest};
use oci_spec::runtime::LinuxSeccomp;
use parking_lot::{Mutex, MutexGuard};
use prost_types::FieldMask;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{ContainerdFault, DEFAULT_SNAPSHOTTER, Images};
use sandkeeper_agent_settings::{AgentConfig, ContainerdConfig, DEFAULT_CLASS};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::SandboxStats;
use sandkeeper_vocabulary::labels::containerd::EXPIRES;
use tokio::sync::mpsc;
use tonic::Code;

use self::record::Owner;
use self::supervisor::Supervisors;
use super::container::cgroup_lock::CgroupLock;
use super::container::spec::Host;
use super::container::user::User;
use super::container::{class_of, seccomp};
use super::exec::{Exec, ExecError, ExecSpec, FilesTask};
use super::images::{self, call, stop_signal, wait_for_containerd};
use super::shim_client::{self, Guarded, Guards, Swept, Traces};
use super::stats::{Counters, Scans, Subject};
use super::supervisor::Channel;
use super::waiting::Waiting;
use super::{
    CreateError, Exited, Footprint, Lifecycle, LogError, Measurement, Recovered, Resources, RuntimeFault,
    SandboxVolumes, Suspension, Tasks,
};
use crate::duplex::Duplex;

/// The containerd shim of the default class.
const RUNC: &str = "io.containerd.runc.v2";
/// The runtime of one agent.
#[derive(Debug)]
pub struct ContainerdRuntime {
    shared: Arc<Shared>,
}

/// What its tasks share.
#[derive(Debug)]
struct Shared {
    guards: Guards,
    config: ContainerdConfig,
    owner: Owner,
    client: Client,
    images: Images,
    supervisors: Supervisors,
    volumes: SandboxVolumes,
    waiting: Waiting,
    scans: Scans,
    hierarchy: Hierarchy,
    cgroup_lock: CgroupLock,
    /// The agent's control group, relative to the root of each hierarchy.
    own_group: PathBuf,
    seccomp: LinuxSeccomp,
    host: Host,
    ids: IdMap,
    /// The agent can write to the directories of overlayfs snapshots.
    has_local_layers: bool,
    /// The expiry in each container's label.
    labelled: Mutex<HashMap<String, Option<BootTime>>>,
    /// Resolved users, by chain id and user name. Both are immutable.
    users: Mutex<HashMap<(String, String), User>>,
}

impl ContainerdRuntime {
    /// Creates the directories, and waits until containerd responds.
    pub async fn open(
        agent: &AgentConfig,
        mut config: ContainerdConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, RuntimeFault> {
        config.classes.entry(DEFAULT_CLASS.to_owned()).or_insert_with(|| RUNC.to_owned());
        let guards =
            Guards::open(agent, &[leaked_shims::DIRECTORY], config.guard_program.clone(), exits).await?;
        let client = images::connect(&config.address).await?;
        let agent_group = agent.agent_id.clone();
        let (cgroup_lock, hierarchy) = blocking(move || {
            let hierarchy = Hierarchy::find(&agent_group);
            (CgroupLock::find(&hierarchy), hierarchy)
        })
        .await;
        if let Hierarchy::Unavailable(reason) = &hierarchy {
            tracing::warn!(
                reason,
                "control groups are unavailable; out-of-memory kills will not be reported"
            );
        }
        let ids = IdMap::new(config.userns);
        let images = Images::of_agent(client.clone(), config.images.clone(), ids, agent.volumes.disk_reserve);
        let has_local_layers = match images.snapshots_dir().await? {
            Some(dir) if config.images.snapshotter == DEFAULT_SNAPSHOTTER => {
                mount_visibility::hidden_volume(&config.address, &dir).await.is_none()
            }
            _ => false,
        };
        // The agent itself gives the layers' files the host ids of containers.
        if config.userns && !has_local_layers {
            let why =
                "it needs the overlayfs snapshotter, and the agent must see the snapshotter's directory";
            return Err(FileFault::of("use --userns with containerd at", &config.address)(io::Error::other(
                why,
            ))
            .into());
        }
        let found = hierarchy.clone();
        let (own_group, host) = blocking(move || (found.own_group(), Host::find())).await;
        let shared = Shared {
            own_group: own_group.unwrap_or_else(|| Path::new("sandkeeper").join(&agent.agent_id)),
            host,
            ids,
            has_local_layers,
            owner: Owner {
                agent_id: agent.agent_id.clone(),
                data_dir: guards.data_dir.to_string_lossy().into_owned(),
            },
            volumes: SandboxVolumes::open(&guards.data_dir, &agent.volumes).await,
            supervisors: Supervisors::new(&guards),
            guards,
            images,
            waiting: Waiting::default(),
            scans: Scans::default(),
            client,
            hierarchy,
            cgroup_lock,
            seccomp: seccomp::profile(config.allow_socketcall)
                .expect("the profile is complete: a test builds it"),
            labelled: Mutex::default(),
            users: Mutex::default(),
            config,
        };
        Ok(Self { shared: Arc::new(shared) })
    }
}

impl Shared {
    fn labelled(&self) -> MutexGuard<'_, HashMap<String, Option<BootTime>>> {
        self.labelled.lock()
    }

    /// The cached user for a name in an image.
    fn user(&self, chain_id: &str, named: &str) -> Option<User> {
        let users = self.users.lock();
        users.get(&(chain_id.to_owned(), named.to_owned())).cloned()
    }

    /// The control group of a sandbox, below the root of each hierarchy.
    fn cgroup(&self, sandbox_id: &str) -> PathBuf {
        Path::new("/").join(&self.own_group).join(sandbox_id)
    }

    /// The runtime of the sandbox's class: a containerd shim or a runc-compatible program.
    fn class(&self, spec: &SandboxSpec) -> Result<&str, SpecRefusal> {
        class_of(spec, &self.config.classes).map(String::as_str)
    }

    /// The container with this id, whoever owns it.
    async fn container(&self, sandbox_id: &str) -> Result<Option<Container>, ContainerdFault> {
        let request = GetContainerRequest { id: sandbox_id.to_owned() };
        match call("look up a container", self.client.containers().get(request)).await {
            Ok(response) => Ok(response.container),
            Err(fault) if fault.code == Code::NotFound => Ok(None),
            Err(fault) => Err(fault),
        }
    }

    /// Updates a container's labels. A missing container is not an error.
    async fn label(&self, sandbox_id: &str, labels: HashMap<String, String>) -> Result<(), RuntimeFault> {
        let paths = labels.keys().map(|key| format!("labels.{key}")).collect();
        let container = Container { id: sandbox_id.to_owned(), labels, ..Container::default() };
        let request =
            UpdateContainerRequest { container: Some(container), update_mask: Some(FieldMask { paths }) };
        match call("label a container", self.client.containers().update(request)).await {
            Err(fault) if fault.code != Code::NotFound => Err(fault.into()),
            _ => Ok(()),
        }
    }
}

impl Guarded for Shared {
    fn guards(&self) -> &Guards {
        &self.guards
    }

    async fn how_it_ended(self: &Arc<Self>, sandbox_id: &str) -> Result<Option<Ended>, RuntimeFault> {
        if let Some(ended) = shim_client::recorded_end(self.guards.dir(sandbox_id)).await? {
            return Ok(Some(ended));
        }
        // Its guard was killed. The container does not depend on it.
        recover::guard_again(self, sandbox_id).await
    }

    /// containerd keeps the root file system of an exited container mounted until its task is deleted.
    async fn release_volumes(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        if self.volumes.are_held_by(sandbox_id) {
            remove::delete_task(self, sandbox_id).await?;
            self.volumes.release(sandbox_id);
        }
        Ok(())
    }

    async fn traces(&self) -> Result<Traces, RuntimeFault> {
        recover::traces(self).await
    }

    async fn clear(self: &Arc<Self>, sandbox_id: &str) -> Result<(), RuntimeFault> {
        remove::clear(self, sandbox_id).await
    }
}

impl Resources for ContainerdRuntime {
    fn guards(&self) -> Option<&Guards> {
        Some(&self.shared.guards)
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.shared.volumes
    }

    fn images(&self) -> Option<Images> {
        Some(self.shared.images.clone())
    }

    fn directory(&self, sandbox_id: &str) -> Option<PathBuf> {
        Some(self.shared.guards.dir(sandbox_id).path().to_owned())
    }
}

#[async_trait]
impl Lifecycle for ContainerdRuntime {
    fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        if spec.image.is_empty() {
            return Err("the containerd runtime requires an image; set --image".into());
        }
        self.shared.class(spec)?;
        self.shared.volumes.admit(spec)?;
        super::validate_command(spec)
    }

    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault> {
        let recovered = recover::recover(&self.shared).await?;
        self.shared.guards.recover_networks(&recovered).await?;
        for found in &recovered {
            self.shared.guards.claims.take(&found.order.spec.sandbox_id).await;
        }
        Ok(recovered)
    }

    fn announce(&self, sandbox: &SandboxSpec) {
        self.shared.waiting.announce(sandbox);
    }

    async fn create(&self, order: Order) -> Result<(), CreateError> {
        let id = order.spec.sandbox_id.clone();
        let _entry = self.shared.waiting.enter(&order.spec);
        self.shared.guards.claims.during_create(&id, Box::pin(create::create(&self.shared, order))).await
    }

    fn give_up(&self, sandbox_id: &str) {
        self.shared.waiting.give_up(sandbox_id);
    }

    fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        let Shared { volumes, waiting, images: store, .. } = &*self.shared;
        images::waits_for(volumes, waiting, store, sandbox_id)
    }

    async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.shared.guards.deliver(sandbox_id).await?;
        let Some(expires_at) = self.shared.guards.expires_at(sandbox_id) else { return Ok(()) };
        if self.shared.labelled().get(sandbox_id) == Some(&expires_at) {
            return Ok(());
        }
        // containerd removes a label whose value is empty.
        let label = expires_at.map_or_default(|at| record::in_unix_nanos(at).to_string());
        self.shared.label(sandbox_id, HashMap::from([(EXPIRES.to_owned(), label)])).await?;
        self.shared.labelled().insert(sandbox_id.to_owned(), expires_at);
        Ok(())
    }

    async fn adopt(&self, sandbox_id: &str, cluster_id: &str) -> Result<(), RuntimeFault> {
        self.shared.label(sandbox_id, record::adoption(&self.shared.owner, cluster_id)).await
    }

    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.shared.guards.end(sandbox_id, grace).await
    }

    async fn discard_files(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        remove::discard_files(&self.shared, sandbox_id).await
    }

    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        remove::remove(&self.shared, sandbox_id, grace).await?;
        self.shared.guards.claims.release(sandbox_id);
        Ok(())
    }

    async fn sweep(&self) -> Result<Swept, RuntimeFault> {
        let mut swept = shim_client::sweep(&self.shared).await?;
        swept.add("containerd shim", leaked_shims::sweep(&self.shared, leaked_shims::EXIT_TIME).await?);
        supervisor::sweep(&self.shared).await?;
        Ok(swept)
    }

    async fn release(&self) {
        self.shared.guards.release().await;
        let shared = Arc::clone(&self.shared);
        blocking(move || shared.hierarchy.leave()).await;
    }
}

#[async_trait]
impl Suspension for ContainerdRuntime {
    fn can_freeze(&self) -> bool {
        self.shared.hierarchy.has_freezer()
    }

    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        let change = freeze::set_frozen(&self.shared, sandbox_id, frozen);
        self.shared.guards.set_frozen(sandbox_id, frozen, change).await
    }
}

#[async_trait]
impl Tasks for ContainerdRuntime {
    async fn connect(&self, sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        exec::in_time(Box::pin(supervisor::connect(&self.shared, sandbox_id))).await
    }

    async fn exec(&self, sandbox_id: &str, spec: ExecSpec) -> Result<Exec, ExecError> {
        exec::exec(&self.shared, sandbox_id, spec).await
    }

    async fn copy(&self, sandbox_id: &str, files: FilesTask) -> Result<Exec, ExecError> {
        exec::copy(&self.shared, sandbox_id, files).await
    }

    async fn dial(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        self.shared.guards.networks.dial(sandbox, port).await.map(Duplex::Tcp)
    }

    async fn dial_inside(&self, sandbox: &SandboxSpec, port: u16) -> io::Result<Duplex> {
        self.shared.guards.networks.dial_inside(sandbox, port).await.map(Duplex::Tcp)
    }

    fn log(&self, sandbox_id: &str) -> Result<PathBuf, LogError> {
        Ok(self.shared.guards.log(sandbox_id))
    }
}

#[async_trait]
impl Measurement for ContainerdRuntime {
    async fn stats(&self, sandbox: &SandboxSpec) -> Result<SandboxStats, ExecError> {
        stats::stats(&self.shared, sandbox).await
    }

    async fn counters(&self, sandbox_id: &str) -> Option<Counters> {
        Counters::find(sandbox_id, stats::subject(&self.shared, sandbox_id).await.ok()?).await
    }

    async fn subject(&self, sandbox_id: &str) -> Result<Subject, ExecError> {
        stats::subject(&self.shared, sandbox_id).await
    }

    fn hierarchy(&self) -> Option<&Hierarchy> {
        Some(&self.shared.hierarchy)
    }

    async fn files_dir(&self) -> Option<PathBuf> {
        self.images()?.snapshots_dir().await.ok()?
    }

    async fn footprint(&self, sandbox_id: &str) -> Footprint {
        stats::footprint(&self.shared, sandbox_id).await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
