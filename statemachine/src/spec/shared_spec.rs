//! The part of a spec that many sandboxes share, and the subset that placement uses.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::Isolation;
use crate::access::egress_rules::EgressChange;
use crate::encoding::tags;
use crate::image_name::ClusterImage;
use crate::job::JobNeeds;
use crate::spec::devices::DeviceRequest;
use crate::spec::host_dirs::HostDirNeeds;
use crate::spec::network::{Network, NetworkMode};
use crate::spec::options::{ExpiryPolicy, IdleAction, OptionNeeds, SandboxOptions};
use crate::values::ids::{AgentId, Generation, Label, Revision, SandboxName, Timestamp};
use crate::values::overcommit::Overcommit;
use crate::values::owner::Owner;
use crate::values::resources::Resources;
use crate::values::text_map::{Labels, TextMap};
use crate::volume::{Mount, VolumeKind};

/// What a sandbox runs, and where it may run: the part of a spec that equal sandboxes share in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSpec {
    /// The image. A runtime that runs host programs refuses a sandbox that has one.
    pub image: String,
    /// The program and its first arguments; empty: the image's.
    pub command: Vec<String>,
    /// Further arguments.
    pub args: Vec<String>,
    /// The environment.
    pub envs: TextMap,
    /// Empty: the runtime's choice.
    pub working_dir: String,
    /// Its exposed ports.
    pub ports: Vec<u16>,
    /// Its network mode and fixed host ports.
    pub network: Network,
    /// The resources that it requests in addition to its slot.
    pub resources: Resources,
    /// The pool of agents to choose from.
    pub pool: Label,
    /// Only agents that have this runtime class. None: the agent's default.
    #[serde(with = "tags::RuntimeClass")]
    pub runtime_class: Option<SmolStr>,
    /// Its volumes; never an empty list. The decider fills this in. Read it through [`Self::mounts`].
    #[serde(with = "tags::Mounts")]
    pub volumes: Option<Arc<[Mount]>>,
    /// What its creator's grants demand of every placement. The decider fills this in.
    #[serde(with = "tags::Isolation")]
    pub isolation: Option<Isolation>,
    /// Secret environment variables, with values that a control node has encrypted; never an empty map.
    #[serde(with = "tags::Secrets")]
    pub secrets: Option<TextMap>,
    /// Optional behaviour; never the default. Read it through [`Self::options`].
    #[serde(with = "tags::Options")]
    pub options: Option<Box<SandboxOptions>>,
    /// The named template that it comes from. The decider fills this in.
    #[serde(with = "tags::Origin")]
    pub origin: Option<TemplateOrigin>,
    /// Set if it runs a job. The decider fills this in.
    #[serde(with = "tags::Job")]
    pub job: Option<()>,
    /// Set if its job has options. The decider fills this in.
    #[serde(with = "tags::JobOptions")]
    pub job_needs: Option<JobNeeds>,
    /// Set if `image` names a cluster image. The decider fills this in.
    #[serde(with = "tags::ClusterImage")]
    pub cluster_image: Option<Box<ClusterImage>>,
    /// Set if it runs a build. The decider fills this in.
    #[serde(with = "tags::Build")]
    pub build: Option<()>,
    /// When it is terminated at the latest, if its quota had a maximum lifetime. The decider fills this in.
    #[serde(with = "tags::LifetimeEnd")]
    pub lifetime_end: Option<Timestamp>,
    /// Replaces `lifetime_end` if its quota stops it instead. The decider fills this in.
    #[serde(with = "tags::RunLimit")]
    pub run_limit: Option<RunLimit>,
    /// The image with the files of an earlier generation, which it starts from instead. The decider fills this in.
    #[serde(with = "tags::KeptFiles")]
    pub kept_files: Option<Box<ClusterImage>>,
    /// The writable layer that its next generation continues with. The decider fills this in.
    #[serde(with = "tags::Layer")]
    pub layer: Option<Box<KeptLayer>>,
    /// Set from the loss of its layer until it runs again. The decider fills this in.
    #[serde(with = "tags::LostFiles")]
    pub lost_files: Option<()>,
    /// Its owner. The decider fills this in.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// Only agents that have all of these labels.
    pub agent_selector: Labels,
}

/// A container's writable layer that stays on its agent from one generation to the next.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptLayer {
    /// The agent that has it.
    pub agent: AgentId,
    /// The generation that created it. It identifies the layer, so a discarded one is never used again.
    pub generation: Generation,
    /// Whether [`SharedSpec::kept_files`] has the same files. Otherwise the sandbox can start only on that agent.
    pub is_copied: bool,
}

/// How long each generation of a sandbox may run before the leader stops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunLimit {
    /// In nanoseconds.
    pub duration: i64,
    /// Earlier time does not count, such as that in a warm pool.
    pub since: Timestamp,
}

/// How a sandbox comes from a [`crate::NamedTemplate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TemplateOrigin {
    /// The template's name.
    pub name: Label,
    /// The template's namespace, if it is not the sandbox's.
    #[serde(with = "tags::TemplateNamespace")]
    pub namespace: Option<Label>,
    /// See [`crate::NamedTemplate::version`].
    pub version: Revision,
    /// How the sandbox was started.
    pub start: TemplateStart,
}

impl TemplateOrigin {
    /// The template's full name, given that of the sandbox.
    pub(crate) fn template_name(&self, sandbox: &SandboxName) -> SandboxName {
        let namespace = self.namespace.as_ref().unwrap_or(&sandbox.namespace).clone();
        SandboxName { namespace, name: self.name.clone() }
    }
}

/// How a sandbox of a template was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TemplateStart {
    /// It is a warm instance that nobody has claimed.
    Warm,
    /// It was a warm instance.
    Claimed,
    /// It started cold, because no instance was ready.
    Missed,
    /// It started cold, because its create set something that an instance cannot take on.
    Customized,
    /// It boots once, and is then saved as the memory snapshot that the template's other sandboxes start from.
    Golden,
}

impl Default for SharedSpec {
    /// Requests nothing, in the default pool.
    fn default() -> Self {
        Self {
            image: String::new(),
            command: Vec::new(),
            args: Vec::new(),
            envs: TextMap::new(),
            working_dir: String::new(),
            ports: Vec::new(),
            network: Network::default(),
            resources: Resources::default(),
            pool: Label::default_name(),
            runtime_class: None,
            volumes: None,
            isolation: None,
            secrets: None,
            options: None,
            origin: None,
            job: None,
            job_needs: None,
            cluster_image: None,
            build: None,
            lifetime_end: None,
            run_limit: None,
            kept_files: None,
            layer: None,
            lost_files: None,
            owner: None,
            agent_selector: Labels::new(),
        }
    }
}

impl SharedSpec {
    /// Its optional behaviour.
    pub fn options(&self) -> &SandboxOptions {
        static NONE: SandboxOptions = SandboxOptions::NONE;
        self.options.as_deref().unwrap_or(&NONE)
    }

    /// Whether it runs a job.
    pub fn is_job(&self) -> bool {
        self.job.is_some()
    }

    /// Whether it runs a build.
    pub fn is_build(&self) -> bool {
        self.build.is_some()
    }

    /// Whether it runs a job or a build, and so ends by itself and is never restarted.
    pub fn is_one_off(&self) -> bool {
        self.is_job() || self.is_build()
    }

    /// Whether its layer was lost, and it has not run since.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.lost_files.is_some()
    }

    /// Whether it belongs to its template: it is a warm instance that nobody has claimed, or the golden instance.
    pub fn is_warm(&self) -> bool {
        self.origin
            .as_ref()
            .is_some_and(|origin| matches!(origin.start, TemplateStart::Warm | TemplateStart::Golden))
    }

    /// Whether it provides its template's golden memory snapshot.
    pub fn is_golden(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.start == TemplateStart::Golden)
    }

    /// Its machine volume. Only a virtual machine and a container that saves its memory have one.
    pub fn machine_mount(&self) -> Option<&Mount> {
        self.mounts().iter().find(|mount| mount.kind == VolumeKind::Machine)
    }

    /// Whether it has volumes as a virtual machine, whose guest writes their file systems.
    pub fn has_vm_volumes(&self) -> bool {
        self.machine_mount().is_some() && !self.options().saves_memory()
    }

    /// The cluster images that it runs or mounts.
    pub fn cluster_images(&self) -> impl Iterator<Item = &ClusterImage> {
        let mounted = self.options().image_mounts().iter().filter_map(|mount| mount.image.as_ref());
        self.cluster_image.as_deref().into_iter().chain(self.kept_files.as_deref()).chain(mounted)
    }

    /// The cluster image that its next generation starts from.
    pub fn root_image(&self) -> Option<&ClusterImage> {
        self.kept_files.as_deref().or(self.cluster_image.as_deref())
    }

    /// Whether it has files that outlast its current generation.
    pub(crate) fn has_stored_files(&self) -> bool {
        self.volumes.is_some() || self.kept_files.is_some() || self.layer.is_some()
    }

    /// The agent that has the only copy of its newest files outside volumes.
    pub fn pinned_to(&self) -> Option<&AgentId> {
        self.layer.as_ref().filter(|layer| !layer.is_copied).map(|layer| &layer.agent)
    }

    /// Whether it was a warm instance, and a create has claimed it.
    pub fn is_claimed(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.start == TemplateStart::Claimed)
    }

    /// Its volumes: the disk first, and parent directories before their children.
    pub fn mounts(&self) -> &[Mount] {
        self.volumes.as_deref().unwrap_or_default()
    }

    /// Whether terminating it deletes files that somebody may want to return to.
    pub(crate) fn has_user_files(&self) -> bool {
        let is_owned = |mount: &Mount| matches!(mount.kind, VolumeKind::Home | VolumeKind::Disk);
        !self.is_one_off() && !self.is_warm() && self.mounts().iter().any(is_owned)
    }

    /// Makes its expiry stop it, unless it has an expiry policy already.
    pub(crate) fn stop_on_expiry(&mut self, resume_ttl: i64) {
        self.options
            .get_or_insert_default()
            .on_expiry
            .get_or_insert(ExpiryPolicy::new(IdleAction::Stop, resume_ttl));
    }

    /// Its volumes, which it must all own, after it has got a new name.
    pub(crate) fn mounts_for(&self, name: &Label) -> Option<Arc<[Mount]>> {
        let renamed = |mount: &Mount| Mount { base: name.clone(), ..mount.clone() };
        self.volumes.as_ref().map(|mounts| mounts.iter().map(renamed).collect())
    }

    /// The names of its secret variables, with their encrypted values.
    pub fn sealed(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.secrets.iter().flat_map(TextMap::iter)
    }

    /// The bytes of its plain and secret variables.
    pub(crate) fn environment_bytes(&self) -> usize {
        self.envs.text_bytes() + self.secrets.as_ref().map_or(0, TextMap::text_bytes)
    }

    /// The spec after a change of its egress rules. `network` becomes its mode if it names none.
    pub(crate) fn with_egress(&self, change: &EgressChange, network: NetworkMode) -> Self {
        let mut spec = self.clone();
        let mut options = self.options().clone();
        options.change_egress(change);
        if options.controls_egress() {
            spec.network.mode.get_or_insert(network);
        }
        spec.options = options.stored();
        spec
    }

    /// The spec in a namespace with an egress policy, which placement must be able to enforce. `network` becomes its mode
    /// if it names none.
    pub(crate) fn governed(&self, network: NetworkMode) -> Self {
        let mut spec = self.clone();
        let mut options = self.options().clone();
        if *spec.network.mode.get_or_insert(network) != NetworkMode::None {
            options.edit_egress(|egress| egress.governed = true);
        }
        spec.options = options.stored();
        // A host program could remove the filters.
        spec.isolation = Some(Isolation::RuntimeAndNetwork);
        spec
    }

    /// Its placement constraints. Sandboxes of one shape share a queue, whatever the order of their ports. The shape
    /// has no overcommit ratios, because those depend on the state.
    pub fn shape(&self) -> Shape {
        let mut ports = self.ports.clone();
        ports.sort_unstable();
        Shape {
            pool: self.pool.clone(),
            has_image: !self.image.is_empty(),
            resources: self.resources,
            ports,
            network: self.network.clone(),
            runtime_class: self.runtime_class.clone(),
            volumes: self.volumes.clone(),
            isolation: self.isolation,
            secrets: self.secrets.as_ref().map(drop),
            needs: self.options().needs(),
            job: self.job,
            job_needs: self.job_needs,
            cluster_image: self.cluster_image.as_ref().map(drop),
            build: self.build,
            kept_files: self.kept_files.as_ref().map(drop),
            layer: self.layer.clone(),
            host_dirs: HostDirNeeds::from_mounts(self.options().host_mounts()),
            overcommit: None,
            devices: self.options().devices.as_deref().map(Arc::from),
            agent_selector: self.agent_selector.clone(),
        }
    }
}

/// Everything that placement considers, except the image name. See [`SharedSpec::shape`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shape {
    /// The pool of agents to choose from.
    pub pool: Label,
    /// Some runtimes cannot run an image, and others require one.
    pub has_image: bool,
    /// The resources that it requests in addition to its slot.
    pub resources: Resources,
    /// Its exposed ports, in ascending order.
    pub ports: Vec<u16>,
    /// Its network mode and fixed host ports.
    pub network: Network,
    /// Only agents that have this runtime class. None: the agent's default.
    #[serde(with = "tags::RuntimeClass")]
    pub runtime_class: Option<SmolStr>,
    /// Its volumes. Unless one is pinned, it shares a queue with sandboxes whose volumes have the same kinds and sizes.
    #[serde(with = "tags::Mounts")]
    pub volumes: Option<Arc<[Mount]>>,
    /// See [`SharedSpec::isolation`].
    #[serde(with = "tags::Isolation")]
    pub isolation: Option<Isolation>,
    /// Set if it has secrets.
    #[serde(with = "tags::Secrets")]
    pub secrets: Option<()>,
    /// What its options need of an agent.
    #[serde(with = "tags::Options")]
    pub needs: Option<OptionNeeds>,
    /// See [`SharedSpec::job`].
    #[serde(with = "tags::Job")]
    pub job: Option<()>,
    /// See [`SharedSpec::job_needs`].
    #[serde(with = "tags::JobOptions")]
    pub job_needs: Option<JobNeeds>,
    /// Set if it has a cluster image.
    #[serde(with = "tags::ClusterImage")]
    pub cluster_image: Option<()>,
    /// See [`SharedSpec::build`].
    #[serde(with = "tags::Build")]
    pub build: Option<()>,
    /// Set if it has kept files.
    #[serde(with = "tags::KeptFiles")]
    pub kept_files: Option<()>,
    /// See [`SharedSpec::layer`].
    #[serde(with = "tags::Layer")]
    pub layer: Option<Box<KeptLayer>>,
    /// The host directories that it mounts.
    #[serde(with = "tags::HostDirs")]
    pub host_dirs: Option<Box<HostDirNeeds>>,
    /// The ratios of its namespace that reduce its reservation.
    #[serde(with = "tags::Overcommit")]
    pub overcommit: Option<Overcommit>,
    /// The devices that it requests.
    #[serde(with = "tags::Devices")]
    pub devices: Option<Arc<[DeviceRequest]>>,
    /// Only agents that have all of these labels.
    pub agent_selector: Labels,
}

impl Shape {
    /// Whether another agent has the only copy of its writable layer.
    pub(crate) fn has_layer_elsewhere(&self, agent: &AgentId) -> bool {
        self.layer.as_ref().is_some_and(|layer| !layer.is_copied && layer.agent != *agent)
    }

    pub(crate) fn mounts(&self) -> &[Mount] {
        self.volumes.as_deref().unwrap_or_default()
    }

    pub(crate) fn devices(&self) -> &[DeviceRequest] {
        self.devices.as_deref().unwrap_or_default()
    }

    /// The smallest shape of a pool in sort order.
    pub(crate) fn first_of(pool: Label) -> Self {
        Self { pool, ..SharedSpec::default().shape() }
    }
}
