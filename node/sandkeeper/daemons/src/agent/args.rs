//! The flags, environment variables and file keys of `sandkeeper agent`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand, ValueEnum};
use ipnet::Ipv4Net;
use sandkeeper_agent::config::{AcceleratorChoice, CpuLevel, OnPressure, Reserve, StoreAccess};
use sandkeeper_agent::images::ImageLoading;
use sandkeeper_agent::{HostDir, QemuConfig, UpstreamProxy};
use sandkeeper_cli_base::parse::{self, Confidential, Entry, ParseError};

use crate::image::{self, RegistryArgs};
use crate::join_token::JoinTokenArgs;
use crate::service::ServiceArgs;
use crate::settings::{SettingsFile, path_value};

/// Run an agent, which runs the sandboxes that the leader assigns to it
///
/// The agent keeps a session with every control node.
///
/// Settings are taken from flags, then `SANDKEEPER_*` variables, then the settings file, then defaults. The file is
/// TOML. Its keys are the long flag names with `_` in place of `-`; --log-format and the simulated runtime flags have
/// no keys. `servers` is a list. Labels and runtime classes go in the tables `[labels]` and `[runtime_classes]`.
///
/// SIGHUP reads the file again. It applies `log_level`, and logs the changes that need a restart.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:\n  \
    sandkeeper agent --data-dir /var/lib/sandkeeper-agent --slots 16 \\\n      \
    --servers node-1:7600,node-2:7600,node-3:7600\n  \
    sandkeeper agent --data-dir D --servers node-1:7600 --join-token-file join-token\n  \
    sandkeeper agent --data-dir D --label zone=a --pool gpu --cpu 8 --memory 32GiB --host 10.0.0.9\n  \
    sandkeeper agent --data-dir D --runtime oci --runtime-class gvisor=runsc\n  \
    sandkeeper agent --data-dir D --runtime oci --device-kind nvidia.com/gpu\n  \
    sandkeeper agent --data-dir D --runtime qemu --vm-kernel /boot/vmlinuz-6.1.0-59-cloud-amd64\n  \
    sandkeeper agent --data-dir D --runtime simulated --count 1000 --start-time 20ms\n\n\
    List every control node in --servers, so that the agent can connect while one is down.\n\
    Sandboxes keep running when the agent stops, and the agent reattaches to them when it restarts.")]
pub struct AgentArgs {
    #[command(subcommand)]
    pub(super) command: Option<AgentCommand>,
    /// Settings file, or - for standard input
    #[arg(long, env = "SANDKEEPER_CONFIG", value_name = "FILE", hide_env_values = true)]
    pub(super) config: Option<PathBuf>,
    /// The settings file that `dev` writes. It overrides --config, as flags do
    #[arg(long, value_name = "FILE", hide = true)]
    pub(super) dev_config: Option<PathBuf>,
    /// Agent ID, unique in the cluster [default: the host name]
    #[arg(long, env = "SANDKEEPER_AGENT_ID", value_name = "ID", hide_env_values = true)]
    pub(super) agent_id: Option<String>,
    /// Directory for the agent's ledger and for sandbox records, working directories, logs and volumes
    #[arg(long, env = "SANDKEEPER_DATA_DIR", value_name = "DIR", value_parser = parse::path(), hide_env_values = true)]
    pub(super) data_dir: Option<PathBuf>,
    /// Directory with the agent's ca.crt, tls.crt and tls.key. With it, the agent connects only with TLS [default:
    /// DATA_DIR/tls if that has a certificate or there is a join token]
    #[arg(long, env = "SANDKEEPER_TLS_DIR", value_name = "DIR", value_parser = parse::path(), hide_env_values = true)]
    pub(super) tls_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) join_token: JoinTokenArgs,
    /// Address to serve /metrics, /healthz and /readyz on, such as 127.0.0.1:7606. It has no authentication [default:
    /// none]
    // SANDKEEPER_LISTEN_HTTP is a control node's, which may share its environment with an agent.
    #[arg(long, env = "SANDKEEPER_AGENT_LISTEN_HTTP", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen_http: Option<SocketAddr>,
    /// Runtime that runs the sandboxes [default: process]
    #[arg(long, env = "SANDKEEPER_RUNTIME", value_enum, hide_env_values = true)]
    pub runtime: Option<Runtime>,
    /// Maximum number of sandboxes [default: 4 per CPU]
    #[arg(long, env = "SANDKEEPER_SLOTS", value_name = "N", hide_env_values = true)]
    pub slots: Option<u64>,
    /// CPU available to sandboxes, such as 500m, 0.5 or 2 [default: all CPUs of this machine]
    #[arg(long, env = "SANDKEEPER_CPU", value_parser = parse::cpu, hide_env_values = true)]
    pub(super) cpu: Option<u64>,
    /// Memory available to sandboxes, such as 64MiB or 1GiB [default: all memory of this machine]
    #[arg(long, env = "SANDKEEPER_MEMORY", value_parser = parse::size, hide_env_values = true)]
    pub(super) memory: Option<u64>,
    /// Disk space available to volumes, such as 200GiB [default: a quarter of the data directory's file system]
    #[arg(long, env = "SANDKEEPER_DISK", value_name = "SIZE", value_parser = parse::size, hide_env_values = true)]
    pub(super) disk: Option<u64>,
    /// Disk space that images and volume downloads leave to other programs, such as 20% or 50GiB [default: 0]
    #[arg(long, env = "SANDKEEPER_DISK_RESERVE", value_name = "SIZE", value_parser = reserve, hide_env_values = true)]
    pub(super) disk_reserve: Option<Reserve>,
    /// What to do when memory, disk space or inodes are nearly exhausted: `report` it and get no new sandboxes, also
    /// `evict` a sandbox that causes it and delete its files, or `ignore` it [default: evict]
    #[arg(long, env = "SANDKEEPER_ON_PRESSURE", value_name = "ACTION", value_parser = on_pressure, hide_env_values = true)]
    pub(super) on_pressure: Option<OnPressure>,
    /// How containers get an indexed cluster image: `on-demand` starts at once and fetches each file when it is opened,
    /// `background` also fetches the rest meanwhile, and `whole` unpacks it first and indexes nothing [default: background]
    #[arg(long, env = "SANDKEEPER_IMAGE_LOADING", value_name = "MODE", value_parser = image_loading, hide_env_values = true)]
    pub(super) image_loading: Option<ImageLoading>,
    /// How to reach the volume store: `relay` through the control nodes, which needs no credentials, or `direct`
    /// [default: direct]
    #[arg(long, env = "SANDKEEPER_STORE_ACCESS", value_name = "MODE", value_parser = store_access, hide_env_values = true)]
    pub(super) store_access: Option<StoreAccess>,
    /// URL under which this agent reaches the cluster's volume store [default: the control nodes' --volume-store]
    #[arg(long, env = "SANDKEEPER_VOLUME_STORE", value_name = "URL", hide_env_values = true)]
    pub(super) volume_store: Option<String>,
    /// Maximum number of processes and threads per sandbox [default: 4096]
    #[arg(long, env = "SANDKEEPER_PROCESSES", value_name = "N", value_parser = clap::value_parser!(u64).range(1..), hide_env_values = true)]
    pub(super) processes: Option<u64>,
    /// Agent label that placement can select on; repeatable
    #[arg(long = "label", short = 'l', env = "SANDKEEPER_LABELS", value_name = "KEY=VALUE", value_parser = parse::entry(parse::pair), value_delimiter = ',', hide_env_values = true)]
    pub(super) labels: Vec<Entry<(String, String)>>,
    /// Pool that the agent belongs to [default: default]
    #[arg(long, env = "SANDKEEPER_POOL", hide_env_values = true)]
    pub(super) pool: Option<String>,
    /// Host name or IP address at which clients reach the ports of this agent's sandboxes
    /// [default: --publish-address, or 127.0.0.1]
    #[arg(long, env = "SANDKEEPER_HOST", hide_env_values = true)]
    pub(super) host: Option<String>,
    /// Host ports to assign to sandboxes that request no specific host port [default: 20000-29999]
    #[arg(long, env = "SANDKEEPER_PORT_RANGE", value_name = "FIRST-LAST", value_parser = parse::port_range, hide_env_values = true)]
    pub(super) port_range: Option<RangeInclusive<u16>>,
    /// Host address on which the published ports of bridge sandboxes listen [default: all addresses]
    #[arg(long, env = "SANDKEEPER_PUBLISH_ADDRESS", value_name = "ADDRESS", value_parser = ip_address, hide_env_values = true)]
    pub(super) publish_address: Option<IpAddr>,
    /// Subnet for sandboxes on the bridge network [default: 10.213.0.0/22]
    #[arg(long, env = "SANDKEEPER_NETWORK_SUBNET", value_name = "SUBNET", value_parser = subnet, hide_env_values = true)]
    pub network_subnet: Option<Ipv4Net>,
    /// Allow egress from bridge sandboxes through NAT, except to private networks. Requires nft
    #[arg(
        long,
        env = "SANDKEEPER_NETWORK_NAT",
        value_name = "BOOL",
        value_parser = BoolishValueParser::new(),
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_env_values = true
    )]
    pub network_nat: Option<bool>,
    /// With --network-nat: DNS server for sandboxes; repeatable [default: this machine's DNS servers]
    #[arg(
        long = "network-dns",
        env = "SANDKEEPER_NETWORK_DNS",
        value_name = "ADDRESS",
        value_parser = parse::entry(ipv4_address),
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(super) network_dns: Vec<Entry<Ipv4Addr>>,
    /// With --network-nat: private network that sandboxes may reach, such as 10.1.2.0/24, or 10.1.2.3/32 for one host;
    /// repeatable [default: none]
    #[arg(
        long = "network-allow",
        env = "SANDKEEPER_NETWORK_ALLOW",
        value_name = "SUBNET",
        value_parser = parse::entry(subnet),
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(super) network_allow: Vec<Entry<Ipv4Net>>,
    /// With --network-nat: HTTP proxy, as `http://[USER:PASSWORD@]HOST:PORT`, for ports 80 and 443 of
    /// builds, and for all TCP under egress rules with names or headers. The networks of --network-allow are reached
    /// directly [default: none]
    #[arg(long, env = "SANDKEEPER_NETWORK_PROXY", value_name = "URL", value_parser = Confidential(proxy), hide_env_values = true)]
    pub(super) network_proxy: Option<String>,
    /// With --network-proxy: also use it for ports 80 and 443 of all other sandboxes
    #[arg(long, env = "SANDKEEPER_NETWORK_PROXY_ALL", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true)]
    pub(super) network_proxy_all: Option<bool>,
    /// PEM file with certificate authorities that builds and sandboxes with an image also trust [default: none]
    #[arg(long, env = "SANDKEEPER_NETWORK_CA", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub(super) network_ca: Option<PathBuf>,
    /// With --network-nat: add rules for the sandboxes' packets if Docker, ufw, firewalld or another firewall drops them
    #[arg(long, env = "SANDKEEPER_NETWORK_OPEN_FIREWALL", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true)]
    pub(super) network_open_firewall: Option<bool>,
    /// Time between SIGTERM and SIGKILL for sandboxes that set no grace period [default: 10s]
    #[arg(long, env = "SANDKEEPER_TERMINATE_GRACE", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) terminate_grace: Option<Duration>,
    /// Commands, forwarded connections and log streams that this agent carries at once; each namespace gets a share
    /// [default: 8192]
    #[arg(long, env = "SANDKEEPER_MAX_TUNNELS", value_name = "N", hide_env_values = true)]
    pub(super) max_tunnels: Option<std::num::NonZeroUsize>,
    /// How long a sandbox's activity and the end of its log are kept after it stops or ends; 0s records nothing
    /// [default: 24h]
    #[arg(long, env = "SANDKEEPER_ACTIVITY_RETENTION", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) activity_retention: Option<Duration>,
    /// Save the addresses of all control nodes, and use them at the next start unless --servers has changed
    #[arg(
        long,
        env = "SANDKEEPER_REMEMBER_SERVERS",
        value_name = "BOOL",
        value_parser = BoolishValueParser::new(),
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_env_values = true
    )]
    pub(super) remember_servers: Option<bool>,
    /// This machine is disposable: the cluster removes its agent 2 minutes after losing it, unless that holds something
    #[arg(long, env = "SANDKEEPER_EPHEMERAL", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true)]
    pub(super) ephemeral: Option<bool>,
    /// Path of the containerd socket. A qemu agent without its own image store keeps its images there too
    /// [default: /run/containerd/containerd.sock]
    #[arg(
        long,
        env = "SANDKEEPER_CONTAINERD_ADDRESS",
        value_name = "SOCKET",
        hide_env_values = true,
        help_heading = "Containers"
    )]
    pub containerd_address: Option<PathBuf>,
    /// Define a runtime class. RUNTIME is an OCI runtime such as runsc, or with containerd also a shim; repeatable
    /// [default: runc, which is always defined]
    #[arg(long = "runtime-class", env = "SANDKEEPER_RUNTIME_CLASSES", value_name = "NAME=RUNTIME", value_parser = parse::entry(parse::pair), value_delimiter = ',', hide_env_values = true, help_heading = "Containers")]
    pub runtime_classes: Vec<Entry<(String, String)>>,
    /// With --runtime oci: also run sandboxes without an image, as processes of this machine that are not isolated
    #[arg(long, env = "SANDKEEPER_HOST_PROGRAMS", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true, help_heading = "Containers")]
    pub(super) host_programs: Option<bool>,
    /// Run containers in a user namespace, so that container root is not host root
    #[arg(
        long,
        env = "SANDKEEPER_USERNS",
        value_name = "BOOL",
        value_parser = BoolishValueParser::new(),
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_env_values = true,
        help_heading = "Containers"
    )]
    pub(super) userns: Option<bool>,
    /// Allow the socketcall system call, which 32-bit x86 programs need for sockets. It bypasses the block on AF_ALG
    /// and AF_VSOCK
    #[arg(long, env = "SANDKEEPER_ALLOW_SOCKETCALL", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true, help_heading = "Containers")]
    pub(super) allow_socketcall: Option<bool>,
    /// Accept sandboxes with --nesting, which can run Docker. They reach more of the host's kernel
    #[arg(long, env = "SANDKEEPER_ALLOW_NESTING", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true, help_heading = "Containers")]
    pub(super) allow_nesting: Option<bool>,
    /// Accept containers with --save-memory. This needs root, and a `criu` in PATH that works on this kernel
    #[arg(long, env = "SANDKEEPER_ALLOW_SAVE_MEMORY", value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_env_values = true, help_heading = "Containers")]
    pub(super) allow_save_memory: Option<bool>,
    /// Offer a directory that containers mount with --mount-host; repeatable
    ///
    /// Options follow the path, each after a colon. `rw` makes it writable. `namespace=NAME`, which may be repeated,
    /// offers it to that namespace instead of `default`. With `owner`, a container's user acts as the directory's owner.
    #[arg(long = "host-dir", env = "SANDKEEPER_HOST_DIRS", value_name = "NAME=PATH[:OPTION]", value_parser = parse::entry(host_dir), value_delimiter = ',', hide_env_values = true, help_heading = "Containers")]
    pub host_dirs: Vec<Entry<(String, String)>>,
    /// Offer the devices of this CDI kind to containers, such as nvidia.com/gpu; repeatable [default: none]
    #[arg(long = "device-kind", env = "SANDKEEPER_DEVICE_KINDS", value_name = "KIND", value_parser = parse::entry(parse::any), value_delimiter = ',', hide_env_values = true, help_heading = "Containers")]
    pub device_kinds: Vec<Entry<String>>,
    /// Directory with the CDI files that describe the devices; repeatable [default: /etc/cdi and /var/run/cdi]
    #[arg(long = "cdi-dir", env = "SANDKEEPER_CDI_DIRS", value_name = "DIR", value_parser = parse::entry(absolute_path), value_delimiter = ',', hide_env_values = true, help_heading = "Containers")]
    pub cdi_dirs: Vec<Entry<PathBuf>>,
    #[command(flatten)]
    pub(super) registries: RegistryArgs,
    #[command(flatten)]
    pub virtual_machines: QemuArgs,
    /// Number of agents that this process simulates
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Simulated runtime")]
    pub(super) count: usize,
    /// Time that a sandbox takes to start
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "0s", help_heading = "Simulated runtime")]
    pub(super) start_time: Duration,
    /// Fraction of starts that fail, from 0 to 1
    #[arg(long, value_name = "SHARE", value_parser = parse::share, default_value = "0", help_heading = "Simulated runtime")]
    pub(super) failure_rate: f64,
    /// Random seed that determines which starts fail
    #[arg(long, default_value_t = 0, help_heading = "Simulated runtime")]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) service: ServiceArgs,
}

/// The settings of the runtime `qemu`, which `dev` has too.
#[derive(Args, Clone, Debug, Default)]
pub struct QemuArgs {
    /// QEMU program [default: qemu-system-x86_64 in PATH]
    #[arg(long, env = "SANDKEEPER_QEMU", value_name = "PATH", value_parser = parse::path(), hide_env_values = true, help_heading = "QEMU runtime")]
    pub qemu: Option<PathBuf>,
    /// Kernel of the virtual machines. Its modules must be in ../lib/modules [default: the newest /boot/vmlinuz-*,
    /// preferring cloud kernels]
    #[arg(long, env = "SANDKEEPER_VM_KERNEL", value_name = "PATH", value_parser = parse::path(), hide_env_values = true, help_heading = "QEMU runtime")]
    pub vm_kernel: Option<PathBuf>,
    /// CPU of the virtual machines: x86-64-v2, or x86-64-v3, which has AVX2 [default: the highest that this machine
    /// supports]
    #[arg(
        long,
        env = "SANDKEEPER_VM_CPU_LEVEL",
        value_name = "LEVEL",
        hide_env_values = true,
        help_heading = "QEMU runtime"
    )]
    pub vm_cpu_level: Option<CpuLevel>,
    /// Accelerator of the virtual machines: kvm, tcg (emulation), or auto, which uses KVM if it works [default: auto]
    #[arg(
        long,
        env = "SANDKEEPER_VM_ACCEL",
        value_name = "NAME",
        hide_env_values = true,
        help_heading = "QEMU runtime"
    )]
    pub vm_accel: Option<AcceleratorChoice>,
}

impl QemuArgs {
    /// The runtime's configuration, with defaults for everything else.
    pub fn config(&self) -> QemuConfig {
        let mut config = QemuConfig::default();
        config.qemu.clone_from(&self.qemu);
        config.kernel.clone_from(&self.vm_kernel);
        config.cpu_level = self.vm_cpu_level;
        config.accelerator = self.vm_accel.unwrap_or_default();
        config
    }

    /// The key and the value of each setting that is set.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> {
        let all = [
            ("qemu", self.qemu.as_deref().map(path_value)),
            ("vm_kernel", self.vm_kernel.as_deref().map(path_value)),
            ("vm_cpu_level", self.vm_cpu_level.map(|level| level.to_string())),
            ("vm_accel", self.vm_accel.map(|choice| choice.to_string())),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    /// The key of a setting that is given although `runtime` would not use it.
    pub fn unused_by(&self, runtime: Runtime) -> Option<&'static str> {
        let (key, _) = self.settings().next()?;
        (runtime != Runtime::Qemu).then_some(key)
    }
}

/// Subcommands that do not run an agent.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum AgentCommand {
    Image(image::ImageArgs),
}

/// The sandbox runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Runtime {
    /// Run sandboxes as processes on this machine
    #[default]
    Process,
    /// Run sandboxes as containers with crun or runc; needs no daemon, and works without root
    Oci,
    /// Run sandboxes as containers in this machine's containerd
    Containerd,
    /// Run sandboxes as virtual machines
    Qemu,
    /// Run nothing; for capacity planning and load tests
    Simulated,
}

impl fmt::Display for Runtime {
    /// Writes the value of `--runtime`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

impl AgentArgs {
    /// Takes the unset settings from the settings file. `servers` is the global option.
    pub(super) fn fill_from(&mut self, servers: &mut Vec<Entry<String>>, file: &mut SettingsFile) {
        file.text(&mut self.agent_id, "agent_id");
        file.path(&mut self.data_dir, "data_dir");
        file.path(&mut self.tls_dir, "tls_dir");
        self.join_token.fill_from(file);
        self.service.fill_from(file);
        file.list(servers, "servers", parse::any);
        file.value(&mut self.listen_http, "listen_http", parse::listen_address);
        file.value(&mut self.runtime, "runtime", parse::choice);
        file.value(&mut self.containerd_address, "containerd_address", |text| {
            parse::any(text).map(PathBuf::from)
        });
        file.pairs(&mut self.runtime_classes, "runtime_classes", "runtime_class");
        file.boolean(&mut self.host_programs, "host_programs");
        file.boolean(&mut self.userns, "userns");
        file.boolean(&mut self.allow_socketcall, "allow_socketcall");
        file.boolean(&mut self.allow_nesting, "allow_nesting");
        file.boolean(&mut self.allow_save_memory, "allow_save_memory");
        file.pairs(&mut self.host_dirs, "host_dirs", "host_dir");
        file.list(&mut self.device_kinds, "device_kinds", parse::any);
        file.paths(&mut self.cdi_dirs, "cdi_dirs");
        self.registries.fill_from(file);
        file.path(&mut self.virtual_machines.qemu, "qemu");
        file.path(&mut self.virtual_machines.vm_kernel, "vm_kernel");
        file.value(&mut self.virtual_machines.vm_cpu_level, "vm_cpu_level", str::parse);
        file.value(&mut self.virtual_machines.vm_accel, "vm_accel", str::parse);
        file.value(&mut self.slots, "slots", parse::number);
        file.value(&mut self.cpu, "cpu", parse::cpu);
        file.value(&mut self.memory, "memory", parse::size);
        file.value(&mut self.disk, "disk", parse::size);
        file.value(&mut self.disk_reserve, "disk_reserve", reserve);
        file.value(&mut self.on_pressure, "on_pressure", on_pressure);
        file.value(&mut self.image_loading, "image_loading", image_loading);
        file.value(&mut self.store_access, "store_access", store_access);
        file.text(&mut self.volume_store, "volume_store");
        file.value(&mut self.processes, "processes", parse::number);
        file.pairs(&mut self.labels, "labels", "label");
        file.text(&mut self.pool, "pool");
        file.text(&mut self.host, "host");
        file.value(&mut self.port_range, "port_range", parse::port_range);
        file.value(&mut self.publish_address, "publish_address", ip_address);
        file.value(&mut self.network_subnet, "network_subnet", subnet);
        file.boolean(&mut self.network_nat, "network_nat");
        file.list(&mut self.network_dns, "network_dns", ipv4_address);
        file.list(&mut self.network_allow, "network_allow", subnet);
        file.value(&mut self.network_proxy, "network_proxy", proxy);
        file.boolean(&mut self.network_proxy_all, "network_proxy_all");
        file.path(&mut self.network_ca, "network_ca");
        file.boolean(&mut self.network_open_firewall, "network_open_firewall");
        file.value(&mut self.terminate_grace, "terminate_grace", parse::duration);
        file.boolean(&mut self.remember_servers, "remember_servers");
        file.boolean(&mut self.ephemeral, "ephemeral");
        file.value(&mut self.max_tunnels, "max_tunnels", parse::number);
        file.value(&mut self.activity_retention, "activity_retention", parse::duration);
    }
}

/// The two sides of a `--host-dir`. The path is made absolute.
pub fn host_dir(text: &str) -> Result<(String, String), ParseError> {
    let (name, rest) = parse::pair(text).map_err(|_| format!("`{text}` is not {}", HostDir::SYNTAX))?;
    let written = HostDir::parse(&name, &rest, false)?.path;
    let options = &rest[written.as_os_str().len()..];
    // Not every shell expands a tilde after an equals sign.
    let in_home =
        written.strip_prefix("~").ok().zip(std::env::home_dir()).map(|(below, home)| home.join(below));
    let path = std::path::absolute(in_home.unwrap_or(written)).map_err(ParseError::new)?;
    Ok((name, format!("{}{options}", path.display())))
}

/// A path that means the same in any working directory.
pub fn absolute_path(text: &str) -> Result<PathBuf, ParseError> {
    std::path::absolute(text).map_err(ParseError::new)
}

fn reserve(text: &str) -> Result<Reserve, ParseError> {
    let Some(percent) = text.trim().strip_suffix('%') else { return parse::size(text).map(Reserve::Bytes) };
    let percent = percent.parse().ok().filter(|percent| *percent < 100);
    percent.map(Reserve::Percent).ok_or_else(|| "expected a whole percentage below 100, such as 20%".into())
}

fn image_loading(text: &str) -> Result<ImageLoading, ParseError> {
    match text {
        "background" => Ok(ImageLoading::Background),
        "on-demand" => Ok(ImageLoading::OnDemand),
        "whole" => Ok(ImageLoading::Whole),
        _ => Err("expected background, on-demand or whole".into()),
    }
}

fn on_pressure(text: &str) -> Result<OnPressure, ParseError> {
    match text {
        "evict" => Ok(OnPressure::Evict),
        "report" => Ok(OnPressure::Report),
        "ignore" => Ok(OnPressure::Ignore),
        _ => Err("expected evict, report or ignore".into()),
    }
}

fn store_access(text: &str) -> Result<StoreAccess, ParseError> {
    match text {
        "direct" => Ok(StoreAccess::Direct),
        "relay" => Ok(StoreAccess::Relay),
        _ => Err("expected direct or relay".into()),
    }
}

fn ipv4_address(text: &str) -> Result<Ipv4Addr, ParseError> {
    parse::typed(text, "an IPv4 address without a port, such as 9.9.9.9")
}

fn ip_address(text: &str) -> Result<IpAddr, ParseError> {
    parse::typed(text, "an IP address without a port, such as 127.0.0.1")
}

/// An IPv4 network in CIDR notation.
pub fn subnet(text: &str) -> Result<Ipv4Net, ParseError> {
    parse::typed(text, "an IPv4 subnet, such as 10.1.2.0/24, or 10.1.2.3/32 for one host")
}

/// The URL of an upstream proxy. Returns it with its password, which no error contains.
pub fn proxy(text: &str) -> Result<String, ParseError> {
    text.parse::<UpstreamProxy>().map(|_| text.to_owned()).map_err(ParseError::new)
}
