//! A sandbox's spec: the immutable part of a create command.

mod egress;
mod environment;
mod options;
mod saved_memory;
mod size;
mod trust;
mod volume;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ipnet::IpNet;
use sandkeeper_proto::v1;
use serde::{Deserialize, Serialize};

pub use self::egress::EgressPlan;
pub use self::environment::Environment;
pub use self::saved_memory::SavedMemory;
pub use self::size::{Overcommit, Reservation, Size};
pub use self::trust::*;
pub use self::volume::{HOME, VolumeKind, VolumeSpec, in_mount_order, is_reserved};

/// The longest sandbox id: a UUID has 36 characters, an adopted sandbox's name up to 63.
const MAX_ID: usize = 128;

/// One assignment of a sandbox to this agent. Written to disk in JSON by the runtime `process`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Its id.
    pub sandbox_id: String,
    /// The number of this assignment to an agent.
    pub generation: u64,
    /// The namespace of its name.
    pub namespace: String,
    /// Its name within the namespace.
    pub name: String,
    /// The recorded create timestamp, unix nanoseconds.
    pub create_timestamp: i64,
    /// The image; the runtime `process` only records it.
    pub image: String,
    /// The store's name of the cluster image that `image` stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_image: Option<String>,
    /// The generation that created the writable layer which the sandbox reuses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer_generation: Option<u64>,
    /// Whether this is a build sandbox, which has no files and runs only the steps of a build.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub build: bool,
    /// It may get a job with cases, which stack a further overlay on its root file system.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_run_cases: bool,
    /// The program and its first arguments.
    pub command: Vec<String>,
    /// More arguments.
    pub args: Vec<String>,
    /// Environment variables, in addition to the standard ones.
    pub envs: BTreeMap<String, String>,
    /// More variables, which are never reported. Only the environment of the workload is stored with them.
    #[serde(skip)]
    pub secret_envs: Environment,
    /// An absolute path, or empty for a directory of its own.
    pub working_dir: String,
    /// The ports that it publishes.
    pub ports: Vec<u16>,
    /// How it is connected.
    #[serde(default)]
    pub network: NetworkMode,
    /// The host port for each of `ports`. A port without an entry uses the same number.
    #[serde(default)]
    pub host_ports: BTreeMap<u16, u16>,
    /// Thousandths of a CPU. 0: unspecified.
    pub cpu_millis: u64,
    /// Memory in bytes. 0: unspecified.
    pub memory_bytes: u64,
    /// What it reserves of these limits. `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<Reservation>,
    /// The CDI names of the devices that its container gets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The cluster that it belongs to. Empty: it is unmanaged.
    #[serde(default)]
    pub cluster_id: String,
    /// The probe that must succeed once before it counts as running. `None`: starting the workload is enough.
    #[serde(default)]
    pub readiness: Option<Probe>,
    /// It fails if it is not running this long after its create.
    #[serde(default)]
    pub start_timeout: Option<Duration>,
    /// The grace period between SIGTERM and SIGKILL. `None`: the agent's setting.
    #[serde(default)]
    pub termination_grace: Option<Duration>,
    /// Its root file system can't be written.
    #[serde(default)]
    pub read_only_root: bool,
    /// Its volumes, in mount order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeSpec>,
    /// The images that it mounts read-only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_mounts: Vec<ImageMount>,
    /// The main command is process 1 of its container, instead of the supervisor.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_init: bool,
    /// Setuid programs may gain privileges.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_setuid: bool,
    /// The only networks that it may connect to. `None`: all that the agent allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Vec<IpNet>>,
    /// The rules that it starts with, instead of `egress`. Its network stores the current ones.
    #[serde(skip)]
    pub egress_plan: Option<EgressPlan>,
    /// The certificate, in PEM, of the proxy's authority, if the sandbox must trust it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// Its other options, as the leader sent them.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "options")]
    pub options: Option<Box<v1::SandboxOptions>>,
    /// The memory that it continues from, instead of starting its command. It is never stored or reported.
    #[serde(skip)]
    pub restore: Option<SavedMemory>,
}

/// A cluster image that a container mounts read-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    /// Its name in the store.
    pub image: String,
    /// The mount path.
    pub path: String,
}

/// How a sandbox is connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkMode {
    /// It has no network.
    None,
    /// It shares the host's network.
    #[default]
    Host,
    /// It has a network of its own; its ports are published on ports of the host.
    Bridge,
}

/// A readiness probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The check to run.
    pub check: Check,
    /// The delay before the first attempt.
    pub initial_delay: Duration,
    /// The interval between attempts.
    pub period: Duration,
    /// The timeout of one attempt.
    pub timeout: Duration,
    /// The sandbox fails after this many failed attempts. 0: retry until the start timeout.
    pub failure_threshold: u32,
}

/// The check that a probe runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    /// This program, run in the sandbox, exits with 0.
    Command(Vec<String>),
    /// This port accepts a connection.
    Tcp(u16),
    /// The response to a GET has a status from 200 to 399.
    Http {
        /// The port.
        port: u16,
        /// Begins with a slash.
        path: String,
    },
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(command) => write!(f, "{}", command.join(" ")),
            Self::Tcp(port) => write!(f, "port {port}"),
            Self::Http { port, path } => write!(f, "GET :{port}{path}"),
        }
    }
}

impl SandboxSpec {
    /// Whether it may run containers of its own.
    pub fn nesting(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.nesting)
    }

    /// Whether its programs see its limits in place of the host's size.
    pub fn shows_limits(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.show_limits)
    }

    /// Whether its tasks and the end of its log are kept.
    pub fn records_activity(&self) -> bool {
        !self.options.as_ref().is_some_and(|options| options.no_activity)
    }

    /// Whether it is a container whose memory is saved when it is suspended.
    pub fn saves_memory(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.save_memory)
    }

    /// Whether it keeps its files from one generation to the next.
    pub fn keeps_files(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.keep_files)
    }

    /// The egress rules that it starts with. `None`: it has none.
    pub fn first_egress_plan(&self) -> Option<EgressPlan> {
        let plan = self.egress_plan.clone().or_else(|| self.egress.as_deref().map(EgressPlan::of_networks));
        plan.filter(|plan| !plan.policy.is_open())
    }

    /// The name of its image in the store.
    pub fn stored_image(&self) -> &str {
        self.cluster_image.as_deref().unwrap_or(&self.image)
    }

    /// Puts the user's name of a cluster image into a message that has the store's.
    pub fn for_user(&self, message: &str) -> String {
        self.cluster_image
            .as_ref()
            .map_or_else(|| message.to_owned(), |stored| message.replace(stored, &self.image))
    }

    /// The caller's variables, including the secret ones.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.envs.iter().chain(self.secret_envs.iter())
    }

    /// Its first volume of this kind.
    pub fn volume(&self, kind: VolumeKind) -> Option<&VolumeSpec> {
        self.volumes.iter().find(|volume| volume.kind == kind)
    }

    /// The path of its home, if it has one.
    pub fn home(&self) -> Option<&'static str> {
        self.volume(VolumeKind::Home).map(|_| HOME)
    }

    /// Its ports, each with its host port. Empty if it has no network.
    pub fn published(&self) -> impl Iterator<Item = (u16, u16)> {
        let published = if self.network == NetworkMode::None { &[][..] } else { &self.ports };
        published.iter().map(|port| (*port, self.host_ports.get(port).copied().unwrap_or(*port)))
    }
}

/// Whether `id` is a valid sandbox id. It names directories and control groups, so it must not allow path traversal.
pub fn is_usable_id(id: &str) -> bool {
    !id.is_empty()
        && id.len() <= MAX_ID
        && id.starts_with(|c: char| c.is_ascii_alphanumeric())
        && id.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_neither_stored_nor_printed_with_the_spec() {
        let secret_envs = BTreeMap::from([("TOKEN".to_owned(), "hunter2".to_owned())]).into();
        let restore = Some(SavedMemory { machine: "machine=m".to_owned(), key: [77; 32] });
        let spec = SandboxSpec { secret_envs, restore, ..SandboxSpec::default() };
        assert_eq!(serde_json::to_vec(&spec).unwrap(), serde_json::to_vec(&SandboxSpec::default()).unwrap());
        let printed = format!("{spec:?}");
        assert!(printed.contains("TOKEN") && !printed.contains("hunter2"), "{printed}");
        assert!(printed.contains("machine=m") && !printed.contains("77"), "{printed}");
    }

    #[test]
    fn an_id_cannot_escape_its_directory() {
        for good in ["e4b85f2f7d8fb1918a47168a87c62761", "web", "5b0c2c2e-3b0a-4e0e-8d5e-0b8f6c1d2e3f"] {
            assert!(is_usable_id(good), "{good}");
        }
        for bad in ["", ".", "..", "../x", "a/b", ".gone", "a\0b", "a b", &"x".repeat(129)] {
            assert!(!is_usable_id(bad), "{bad:?}");
        }
    }
}
