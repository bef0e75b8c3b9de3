//! What an agent can run. Placement matches a sandbox against this, never against the name of a runtime.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::encoding::tags;
use crate::job::JobNeeds;
use crate::spec::host_dirs::HostDir;
use crate::spec::options::{BuilderNeeds, IdleAction};
use crate::spec::shared_spec::Shape;
use crate::volume::VolumeKind;

/// The capabilities that an agent declares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Capabilities {
    /// Names such as [`Self::IMAGES`]. Unknown ones are recorded too, so a new feature needs no new field.
    pub features: BTreeSet<SmolStr>,
    /// The directories that it offers; never an empty list. Read it through [`Self::host_dirs`].
    #[serde(with = "tags::HostDirs")]
    pub host_dirs: Option<Vec<HostDir>>,
    /// The runtime classes that it has.
    pub runtime_classes: BTreeSet<SmolStr>,
}

/// A capability that a sandbox needs and an agent lacks. The more basic ones come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Missing<'a> {
    Images,
    HostPrograms,
    RuntimeClass(&'a str),
    Volumes,
    Disks,
    Isolation,
    Secrets,
    /// The agent has only virtual machines, and the sandbox has volumes as a container.
    Containers,
    Feature(&'static str),
    /// The agent has this feature only for its containers, and the sandbox has no image.
    ImageFor(&'static str),
    /// The agent does not offer this host directory to the sandbox's namespace.
    HostDir(&'a str),
}

impl Missing<'_> {
    /// Names the capability, and says how an agent gets it.
    pub(crate) fn describe(self) -> MissingCapability {
        use Capabilities as C;
        const CONTAINER_AGENT: &str = "start an agent with `--runtime oci`, which needs crun or runc";
        let (name, remedy) = match self {
            Self::RuntimeClass(class) => {
                let flags = match class {
                    "qemu" => "--runtime qemu".to_owned(),
                    "runc" => "--runtime oci".to_owned(),
                    "gvisor" => "--runtime oci --runtime-class gvisor=runsc".to_owned(),
                    _ => format!("--runtime oci --runtime-class {class}=PROGRAM"),
                };
                let name = format!("runtime-class={class}");
                return MissingCapability { name, remedy: format!("start an agent with `{flags}`") };
            }
            Self::HostDir(name) => {
                let remedy = format!("start an agent with `--host-dir {name}=PATH`");
                return MissingCapability { name: format!("host-dir={name}"), remedy };
            }
            Self::Images => (C::IMAGES, CONTAINER_AGENT),
            Self::Containers => (C::CONTAINERS, CONTAINER_AGENT),
            Self::HostPrograms => {
                (C::HOST_PROGRAMS, "set an image, or start an agent with `--runtime process`")
            }
            Self::Volumes => (C::VOLUMES, "run an agent as root, with loop devices, e2fsprogs and xfsprogs"),
            Self::Disks => (C::DISKS, "set an image, and run an agent as root with `--runtime oci`"),
            Self::Isolation => ("isolation", "set an image, or ask an admin for the grant `process`"),
            Self::Secrets => (C::SECRETS, "upgrade the agents"),
            Self::Feature(name @ C::ANY_RUNTIME_CLASS) => {
                (name, "set an image, because a process has no runtime class")
            }
            Self::Feature(name @ C::VIRTUAL_MACHINES) => (name, "start an agent with `--runtime qemu`"),
            Self::Feature(name @ C::FREEZE) => {
                (name, "run a current agent on a host with the cgroup freezer")
            }
            Self::Feature(name @ (C::JOBS | C::JOB_CASES | C::SETUID | C::EGRESS_RULES)) => {
                (name, "set an image, and use an agent with `--runtime oci`")
            }
            Self::Feature(name @ C::BUILDS) => (name, CONTAINER_AGENT),
            Self::Feature(name @ (C::BUILDS_AMD64 | C::BUILDS_ARM64)) => {
                (name, "start an agent with `--runtime oci` on a machine of that architecture")
            }
            Self::Feature(name @ C::NESTING) => {
                (name, "start an agent, or `sandkeeper dev`, with `--runtime oci --allow-nesting`")
            }
            Self::Feature(name @ C::SAVE_MEMORY) => (
                name,
                "start an agent, or `sandkeeper dev`, as root with `--runtime oci --allow-save-memory`; a virtual \
                 machine needs only a volume",
            ),
            Self::Feature(name @ (C::SHOW_LIMITS | C::IMAGE_MOUNTS | C::KEEP_FILES)) => {
                (name, "set an image, and use a current agent with `--runtime oci`")
            }
            Self::Feature(name @ C::KEEP_LAYERS) => (
                name,
                "use a current agent with `--runtime oci`, or add --disk to keep the files on a volume",
            ),
            Self::Feature(name @ C::HOST_DIRS) => {
                (name, "start an agent, or `sandkeeper dev`, with `--runtime oci --host-dir NAME=PATH`")
            }
            Self::Feature(name @ C::DEVICES) => {
                (name, "start an agent, or `sandkeeper dev`, with `--runtime oci --device-kind KIND`")
            }
            Self::Feature(name) => (name, "upgrade the agents"),
            Self::ImageFor(name) => (name, "set an image, because only containers have it"),
        };
        MissingCapability { name: name.to_owned(), remedy: remedy.to_owned() }
    }
}

/// A capability that a sandbox needs, for the message of a rejection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MissingCapability {
    /// A feature, `runtime-class=NAME` or `host-dir=NAME`.
    pub name: String,
    /// How to get an agent that has it.
    pub remedy: String,
}

impl Capabilities {
    sandkeeper_vocabulary::capability_constants!();

    /// Capabilities with these names.
    pub fn new<N: Into<SmolStr>>(
        features: impl IntoIterator<Item = N>,
        runtime_classes: impl IntoIterator<Item = N>,
    ) -> Self {
        Self {
            features: features.into_iter().map(Into::into).collect(),
            host_dirs: None,
            runtime_classes: runtime_classes.into_iter().map(Into::into).collect(),
        }
    }

    /// The host directories that it offers.
    pub fn host_dirs(&self) -> &[HostDir] {
        self.host_dirs.as_deref().unwrap_or_default()
    }

    /// What a runtime could do before agents declared capabilities. Never add to these: such an agent would ignore the
    /// fields that a newer capability stands for.
    pub(crate) fn implied_by(runtime: &str) -> &'static Self {
        use Capabilities as C;
        static PROCESS: LazyLock<C> = LazyLock::new(|| C::new([C::HOST_PROGRAMS], []));
        static CONTAINERD: LazyLock<C> = LazyLock::new(|| C::new([C::IMAGES, C::ANY_RUNTIME_CLASS], []));
        static OTHER: LazyLock<C> =
            LazyLock::new(|| C::new([C::IMAGES, C::HOST_PROGRAMS, C::ANY_RUNTIME_CLASS], []));
        match runtime {
            "process" => &PROCESS,
            "containerd" => &CONTAINERD,
            _ => &OTHER,
        }
    }

    /// Whether its sandboxes cannot see the host's files. An agent that runs images gives every sandbox a root of its own.
    pub(crate) fn isolates(&self) -> bool {
        self.features.contains(Self::IMAGES)
    }

    pub(crate) fn isolates_without_image(&self) -> bool {
        self.isolates() && self.features.contains(Self::HOST_PROGRAMS)
    }

    /// Whether a sandbox of this shape runs as a container beside host programs.
    pub(crate) fn adds_container(&self, shape: &Shape) -> bool {
        shape.has_image && self.features.contains(Self::CONTAINERS)
    }

    /// Whether the agent has a feature for sandboxes of this shape.
    pub(crate) fn offers(&self, feature: &str, shape: &Shape) -> bool {
        const OF_CONTAINERS: [&str; 4] =
            [Capabilities::IMAGES, Capabilities::DISKS, Capabilities::SETUID, Capabilities::EGRESS_RULES];
        let needs_image = [
            Self::NESTING,
            Self::SHOW_LIMITS,
            Self::SAVE_MEMORY,
            Self::IMAGE_MOUNTS,
            Self::RESIZE,
            Self::COMMIT,
            Self::KEEP_FILES,
            Self::KEEP_LAYERS,
        ]
        .contains(&feature);
        if needs_image && !shape.has_image && self.features.contains(Self::CONTAINERS) {
            return false;
        }
        self.features.contains(feature) || (self.adds_container(shape) && OF_CONTAINERS.contains(&feature))
    }

    /// Whether the agent can change the egress rules of a running sandbox of this shape.
    pub(crate) fn updates_egress(&self, shape: &Shape) -> bool {
        self.offers(Self::EGRESS_RULES, shape) && self.features.contains(Self::EGRESS_NAMES)
    }

    /// The first capability that a sandbox of this shape needs and the agent lacks.
    pub(crate) fn missing<'a>(&self, shape: &'a Shape) -> Option<Missing<'a>> {
        let has = |feature: &str| self.offers(feature, shape);
        let has_volume = |kind| shape.mounts().iter().any(|mount| mount.kind == kind);
        let saves_container = shape.needs.is_some_and(|needs| needs.save_memory.is_some());
        match (shape.has_image, shape.runtime_class.as_deref()) {
            (true, _) if !has(Self::IMAGES) => Some(Missing::Images),
            (false, _) if !has(Self::HOST_PROGRAMS) => Some(Missing::HostPrograms),
            (false, Some(_)) if has(Self::CONTAINERS) => Some(Missing::Feature(Self::ANY_RUNTIME_CLASS)),
            (_, Some(class)) if !self.runtime_classes.contains(class) && !has(Self::ANY_RUNTIME_CLASS) => {
                Some(Missing::RuntimeClass(class))
            }
            _ if saves_container && !has(Self::SAVE_MEMORY) => Some(Missing::Feature(Self::SAVE_MEMORY)),
            _ if shape.volumes.is_some() && !has(Self::VOLUMES) => Some(Missing::Volumes),
            // A virtual machine with volumes always has a machine volume, so the kinds of sandbox and agent must match.
            _ if shape.volumes.is_some()
                && !saves_container
                && has_volume(VolumeKind::Machine) != has(Self::VIRTUAL_MACHINES) =>
            {
                Some(if has(Self::VIRTUAL_MACHINES) {
                    Missing::Containers
                } else {
                    Missing::Feature(Self::VIRTUAL_MACHINES)
                })
            }
            _ if has_volume(VolumeKind::Disk) && !has(Self::DISKS) => Some(Missing::Disks),
            _ if shape.isolation.is_some() && !has(Self::IMAGES) => Some(Missing::Isolation),
            _ if shape.secrets.is_some() && !has(Self::SECRETS) => Some(Missing::Secrets),
            _ if shape.job.is_some() && !has(Self::JOBS) => Some(Missing::Feature(Self::JOBS)),
            _ if shape.job_needs.is_some_and(JobNeeds::has_cases) && !has(Self::JOB_CASES) => {
                Some(Missing::Feature(Self::JOB_CASES))
            }
            _ if shape.job_needs == Some(JobNeeds::Scores) && !has(Self::JOB_SCORES) => {
                Some(Missing::Feature(Self::JOB_SCORES))
            }
            _ if shape.job_needs.is_some() && !has(Self::JOB_LIMITS) => {
                Some(Missing::Feature(Self::JOB_LIMITS))
            }
            _ if shape.build.is_some() && !has(Self::BUILDS) => Some(Missing::Feature(Self::BUILDS)),
            _ if shape.cluster_image.is_some() && !has(Self::CLUSTER_IMAGES) => {
                Some(Missing::Feature(Self::CLUSTER_IMAGES))
            }
            _ if shape.kept_files.is_some() && !has(Self::KEEP_FILES) => {
                Some(Missing::Feature(Self::KEEP_FILES))
            }
            _ => match self.missing_for_options(shape) {
                Some(name) if self.features.contains(name) => Some(Missing::ImageFor(name)),
                Some(name) => Some(Missing::Feature(name)),
                None => {
                    Some(Missing::HostDir(shape.host_dirs.as_ref()?.missing_in(self.host_dirs())?.as_str()))
                }
            },
        }
    }

    /// The first feature that the options of a sandbox need and the agent lacks.
    pub fn missing_for_options(&self, shape: &Shape) -> Option<&'static str> {
        let needs = shape.needs?;
        let has_disk = shape.mounts().iter().any(|mount| mount.kind == VolumeKind::Disk);
        let features = [
            (needs.nesting.is_some(), Self::NESTING),
            (needs.show_limits.is_some(), Self::SHOW_LIMITS),
            (needs.save_memory.is_some(), Self::SAVE_MEMORY),
            (needs.image_mounts.is_some(), Self::IMAGE_MOUNTS),
            (needs.host_mounts.is_some(), Self::HOST_DIRS),
            (needs.devices.is_some(), Self::DEVICES),
            (needs.no_activity.is_some(), Self::ACTIVITY_CONTROLS),
            (needs.keep_files.is_some() && !has_disk, Self::KEEP_LAYERS),
            (needs.idle_cpu.is_some(), Self::IDLE_CPU),
            (needs.always_pull.is_some() && shape.has_image, Self::ALWAYS_PULL),
            (needs.builder.is_some(), Self::BUILD_OPTIONS),
            (needs.build_disk.is_some(), Self::BUILD_DISK),
            (needs.builder == Some(BuilderNeeds::Amd64), Self::BUILDS_AMD64),
            (needs.builder == Some(BuilderNeeds::Arm64), Self::BUILDS_ARM64),
            (needs.setuid, Self::SETUID),
            (needs.egress, Self::EGRESS_RULES),
            (needs.egress_names.is_some(), Self::EGRESS_NAMES),
            (needs.idle.is_some(), Self::IDLE_TIMEOUT),
            (needs.idle == Some(IdleAction::Suspend) || needs.freeze.is_some(), Self::FREEZE),
        ];
        features.into_iter().find_map(|(needed, name)| (needed && !self.offers(name, shape)).then_some(name))
    }
}
