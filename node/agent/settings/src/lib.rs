//! An agent's settings, and their defaults.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`, which re-exports the settings
//! in its module `config` and checks them before an agent starts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

pub use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::host_dirs::HostDir;
use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_images::{self as images, ImagesConfig};
pub use sandkeeper_agent_network::config::{DEFAULT_SUBNET, NetworkConfig};
pub use sandkeeper_enrolment::TokenSource;
pub use sandkeeper_vm::qemu::{AcceleratorChoice, CpuLevel};
pub use sandkeeper_volumes::Reserve;

/// The default interval between heartbeats to each control node.
pub const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The default grace period between SIGTERM and SIGKILL.
pub const DEFAULT_TERMINATE_GRACE: Duration = Duration::from_secs(10);
/// The default range of automatically assigned host ports. It is below Linux's ephemeral port range.
pub const DEFAULT_PORT_RANGE: RangeInclusive<u16> = 20_000..=29_999;
/// The default pool of an agent.
pub const DEFAULT_POOL: &str = "default";
/// The default directories of CDI files, as in other container engines.
pub const DEFAULT_CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// The settings of one agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// Its cluster-wide id. The default is [`default_agent_id`].
    pub agent_id: String,
    /// The directory for the ledger and the sandboxes' records, working directories and logs.
    pub data_dir: PathBuf,
    /// `host:port` of control nodes. A name may resolve to several addresses, and is resolved again every 10 s.
    pub servers: Vec<String>,
    /// How sandboxes are run.
    pub runtime: RuntimeConfig,
    /// Its capacity. It refuses sandboxes that do not fit, even if the leader sends them.
    pub capacity: Capacity,
    /// Labels that placement can select on.
    pub labels: BTreeMap<String, String>,
    /// The pool that it belongs to.
    pub pool: String,
    /// The address under which its sandboxes' ports are reached.
    pub host: String,
    /// How sandboxes with a network of their own are connected.
    pub network: NetworkConfig,
    /// The range of automatically assigned host ports.
    pub port_range: RangeInclusive<u16>,
    /// The interval between heartbeats.
    pub heartbeat_interval: Duration,
    /// The grace period between SIGTERM and SIGKILL.
    pub terminate_grace: Duration,
    /// The most commands, forwarded connections and log streams at once. Each namespace gets a share.
    pub max_tunnels: usize,
    /// How long a sandbox's activity and the end of its log are kept after it has left this agent. Zero records nothing.
    pub activity_retention: Duration,
    /// Whether the control nodes that the cluster advertises are kept for the next start.
    pub remember_servers: bool,
    /// Its machine is disposable, so the cluster forgets it soon after it is lost, unless it holds something.
    pub ephemeral: bool,
    /// What it does when memory, disk space or inodes are nearly exhausted.
    pub on_pressure: OnPressure,
    /// The settings for volumes.
    pub volumes: VolumesConfig,
    /// The agent's certificate, and how it gets one.
    pub tls: TlsConfig,
    /// Where `/metrics`, `/healthz` and `/readyz` are served. They cover all agents of the process. `None`: nowhere.
    pub listen_http: Option<SocketAddr>,
    /// The kinds of devices that it offers to containers, such as `nvidia.com/gpu`. Only the runtime `oci` can.
    pub device_kinds: Vec<String>,
    /// The directories of the CDI files that describe devices. A later directory overrides an earlier one.
    pub cdi_dirs: Vec<PathBuf>,
}

impl AgentConfig {
    /// The default settings. `servers` and `data_dir` have no default.
    pub fn new(agent_id: String, data_dir: PathBuf, servers: Vec<String>) -> Self {
        Self {
            agent_id,
            data_dir,
            servers,
            runtime: RuntimeConfig::Process(ProcessConfig::default()),
            capacity: Capacity::default(),
            labels: BTreeMap::new(),
            pool: DEFAULT_POOL.to_owned(),
            host: "127.0.0.1".to_owned(),
            network: NetworkConfig::default(),
            port_range: DEFAULT_PORT_RANGE,
            heartbeat_interval: DEFAULT_HEARTBEAT_INTERVAL,
            terminate_grace: DEFAULT_TERMINATE_GRACE,
            max_tunnels: sandkeeper_transport::shares::DEFAULT_MAX_TUNNELS,
            activity_retention: Duration::from_hours(24),
            remember_servers: false,
            ephemeral: false,
            on_pressure: OnPressure::default(),
            volumes: VolumesConfig::default(),
            tls: TlsConfig::default(),
            listen_http: None,
            device_kinds: Vec::new(),
            cdi_dirs: DEFAULT_CDI_DIRS.map(PathBuf::from).into(),
        }
    }
}

/// What an agent does when memory, disk space or inodes are nearly exhausted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnPressure {
    /// It reports the pressure, and fails a sandbox that is growing, or whose removal ends the shortage.
    #[default]
    Evict,
    /// It reports the pressure, so it gets no new sandboxes.
    Report,
    /// It does not watch for pressure.
    Ignore,
}

/// An agent's settings for volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumesConfig {
    /// The capacity for volumes, in bytes. `None`: a quarter of the data directory's file system.
    pub disk_bytes: Option<u64>,
    /// The space that is left to other programs. It also applies to images, on the disk that holds them.
    pub disk_reserve: Reserve,
    /// The URL under which this agent reaches the cluster's volume store. `None`: the URL that the leader sends.
    pub store_url: Option<String>,
    /// How this agent reaches that store.
    pub store_access: StoreAccess,
}

/// How an agent reaches the volume store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreAccess {
    /// With credentials or a mount of its own.
    #[default]
    Direct,
    /// Through the control nodes, which confine it to its own volumes.
    Relay,
}

/// An agent's settings for TLS.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The TLS directory. `None`: the agent connects in plain text.
    pub dir: Option<PathBuf>,
    /// The token that fills `dir` if it has no valid certificate.
    pub join_token: Option<TokenSource>,
}

/// The files and directories that hold credentials. It is no method, because the methods of [`TlsConfig`] are released.
pub fn credential_paths(tls: &TlsConfig) -> Vec<PathBuf> {
    let token = tls.join_token.as_ref().and_then(TokenSource::path);
    tls.dir.as_deref().into_iter().chain(token).map(PathBuf::from).collect()
}

/// The runtime of an agent and its settings.
#[derive(Clone, Debug)]
pub enum RuntimeConfig {
    /// Real processes of this machine, each under a shim.
    Process(ProcessConfig),
    /// Containers of a containerd on this machine, each under a guard.
    Containerd(ContainerdConfig),
    /// Containers that the agent starts itself through an OCI runtime, each under a shim.
    Oci(OciConfig),
    /// Virtual machines, each under a shim.
    Qemu(QemuConfig),
    /// No processes: for capacity planning and load tests.
    Simulated(SimulatedConfig),
}

impl RuntimeConfig {
    /// The name that the hello carries.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Process(_) | Self::Oci(OciConfig { host_programs: Some(_), .. }) => "process",
            Self::Oci(_) => "oci",
            Self::Containerd(_) => "containerd",
            Self::Qemu(_) => "qemu",
            Self::Simulated(_) => "simulated",
        }
    }

    /// The supported network modes. The first is the default.
    pub fn networks(&self) -> Vec<NetworkMode> {
        match self {
            // Only root can create networks.
            Self::Process(_) | Self::Oci(OciConfig { host_programs: Some(_), .. })
                if sandkeeper_agent_base::userns::is_root() =>
            {
                vec![NetworkMode::Host, NetworkMode::Bridge, NetworkMode::None]
            }
            Self::Process(_) | Self::Oci(OciConfig { host_programs: Some(_), .. }) => vec![NetworkMode::Host],
            Self::Containerd(_) | Self::Oci(_) => {
                vec![NetworkMode::Bridge, NetworkMode::Host, NetworkMode::None]
            }
            Self::Qemu(_) => vec![NetworkMode::Bridge, NetworkMode::None],
            // Simulated sandboxes have no workload, so the mode has no effect.
            Self::Simulated(_) => vec![NetworkMode::Host, NetworkMode::Bridge, NetworkMode::None],
        }
    }
}

/// The default limit on a sandbox's processes and threads. It is ample for a build, and safe for the host.
pub const DEFAULT_PROCESSES: u64 = 4_096;

/// Settings of the runtime `process`.
#[derive(Clone, Debug)]
pub struct ProcessConfig {
    /// The program that forks shims when run with `shim-server`. `None`: this program, even after an upgrade has
    /// replaced its file.
    pub shim_program: Option<PathBuf>,
    /// The most open files of a sandbox's process (RLIMIT_NOFILE).
    pub open_files: u64,
    /// The most processes and threads of a sandbox, where there are cgroups.
    pub processes: u64,
}

impl Default for ProcessConfig {
    fn default() -> Self {
        Self { shim_program: None, open_files: 4_096, processes: DEFAULT_PROCESSES }
    }
}

/// The runtime class of a sandbox that names none. Every agent with containers has it.
pub const DEFAULT_CLASS: &str = "runc";

/// Settings of the runtime `containerd`.
#[derive(Clone, Debug)]
pub struct ContainerdConfig {
    /// containerd's socket.
    pub address: PathBuf,
    /// The registry and snapshotter settings.
    pub images: ImagesConfig,
    /// The runtime of each class: a containerd shim (`io.containerd.runsc.v1`) or a runc-compatible program (`crun`).
    /// The class `runc` always exists.
    pub classes: BTreeMap<String, String>,
    /// The program that forks guards when run with `shim-server`. `None`: this program.
    pub guard_program: Option<PathBuf>,
    /// The soft limit on the open files of a process (RLIMIT_NOFILE). A process may raise it.
    pub open_files: u64,
    /// The most processes and threads of a sandbox.
    pub processes: u64,
    /// The size at which a log is rotated, in bytes. One older file is kept.
    pub log_bytes: u64,
    /// Containers run in a user namespace, so that their root is not the host's.
    pub userns: bool,
    /// Containers may use `socketcall`, which bypasses the filter on socket families.
    pub allow_socketcall: bool,
}

/// Whether a runtime class names a shim of containerd. Anything else is a runc-compatible program.
pub fn is_shim(runtime: &str) -> bool {
    runtime.contains('.') && !runtime.contains('/')
}

/// The names of all runtime classes, each once, starting with the default.
pub fn class_names<V>(classes: &BTreeMap<String, V>) -> Vec<&str> {
    let configured = classes.keys().map(String::as_str).filter(|name| *name != DEFAULT_CLASS);
    std::iter::once(DEFAULT_CLASS).chain(configured).collect()
}

impl Default for ContainerdConfig {
    fn default() -> Self {
        let ProcessConfig { open_files, processes, .. } = ProcessConfig::default();
        Self {
            address: PathBuf::from(images::DEFAULT_SOCKET),
            images: ImagesConfig::default(),
            classes: BTreeMap::new(),
            guard_program: None,
            open_files,
            processes,
            log_bytes: 16 << 20,
            userns: false,
            allow_socketcall: false,
        }
    }
}

/// Settings of the runtime `oci`. Without root, the process must have called `rootless::enter`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OciConfig {
    /// The registry settings.
    pub images: ImagesConfig,
    /// The OCI runtime of each class, as a path or a name in `PATH`. The class `runc` defaults to crun, or else runc.
    pub classes: BTreeMap<String, String>,
    /// The program that forks shims when run with `shim-server`. `None`: this program.
    pub shim_program: Option<PathBuf>,
    /// The soft limit on the open files of a process (RLIMIT_NOFILE). A process may raise it.
    pub open_files: u64,
    /// The most processes and threads of a sandbox.
    pub processes: u64,
    /// The size at which a log is rotated, in bytes. One older file is kept.
    pub log_bytes: u64,
    /// Containers run in a user namespace, so that their root is not the host's. Without root they always do.
    pub userns: bool,
    /// Containers may use `socketcall`, which bypasses the filter on socket families.
    pub allow_socketcall: bool,
    /// Sandboxes may ask for nesting, which exposes more of the kernel.
    pub allow_nesting: bool,
    /// Containers may have their memory saved, with the `criu` in `PATH`.
    pub allow_save_memory: bool,
    /// The directories that containers may mount.
    pub host_dirs: Vec<HostDir>,
    /// If set, sandboxes without an image run as host processes, and the agent reports the runtime `process`.
    pub host_programs: Option<ProcessConfig>,
}

impl Default for OciConfig {
    fn default() -> Self {
        let ContainerdConfig { images, classes, open_files, processes, log_bytes, .. } =
            ContainerdConfig::default();
        Self {
            images,
            classes,
            shim_program: None,
            open_files,
            processes,
            log_bytes,
            userns: false,
            allow_socketcall: false,
            allow_nesting: false,
            allow_save_memory: false,
            host_dirs: Vec::new(),
            host_programs: None,
        }
    }
}

/// The only runtime class of a `qemu` agent.
pub const QEMU_CLASS: &str = "qemu";

/// Settings of the runtime `qemu`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QemuConfig {
    /// The socket of a containerd with images. It is unused if the agent has its own store.
    pub containerd_address: PathBuf,
    /// The registry and snapshotter settings.
    pub images: ImagesConfig,
    /// The QEMU program. `None`: `qemu-system-x86_64` in `PATH`.
    pub qemu: Option<PathBuf>,
    /// The guests' kernel. `None`: the newest in `/boot`, preferring cloud kernels.
    pub kernel: Option<PathBuf>,
    /// The CPU level of new guests, and the highest whose memory is restored. `None`: the highest that the host has.
    pub cpu_level: Option<CpuLevel>,
    /// Whether guests run with KVM or are emulated.
    pub accelerator: AcceleratorChoice,
    /// The soft limit on the open files of a process in a guest (RLIMIT_NOFILE).
    pub open_files: u64,
    /// The most processes and threads of a sandbox.
    pub processes: u64,
}

impl Default for QemuConfig {
    fn default() -> Self {
        let ContainerdConfig { address, images, open_files, processes, .. } = ContainerdConfig::default();
        Self {
            containerd_address: address,
            images,
            qemu: None,
            kernel: None,
            cpu_level: None,
            accelerator: AcceleratorChoice::Auto,
            open_files,
            processes,
        }
    }
}

/// Settings of the runtime `simulated`.
#[derive(Clone, Debug)]
pub struct SimulatedConfig {
    /// How long a start takes.
    pub start_time: Duration,
    /// The share of starts that fail, 0 to 1.
    pub failure_rate: f64,
    /// How many agents this process simulates. With more than one, agent i is `{agent_id}-{i}`.
    pub count: usize,
    /// The seed that determines which starts fail.
    pub seed: u64,
}

impl Default for SimulatedConfig {
    fn default() -> Self {
        Self { start_time: Duration::ZERO, failure_rate: 0.0, count: 1, seed: 0 }
    }
}

/// The default agent id, which is the host name. `None` if the host has no usable name.
pub fn default_agent_id() -> Option<String> {
    let name = nix::unistd::gethostname().ok()?.into_string().ok()?;
    // Host names are case-insensitive, but ids are not.
    (!name.is_empty()).then(|| name.to_ascii_lowercase())
}
