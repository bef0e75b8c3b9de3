//! `sandkeeper agent`: runs an agent on this machine.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Error;
use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand, ValueEnum};
use ipnet::Ipv4Net;
use sandkeeper_agent::config::{
    Capacity, DEFAULT_POOL, DEFAULT_PORT_RANGE, DEFAULT_PROCESSES, DEFAULT_SUBNET, DEFAULT_TERMINATE_GRACE,
    NetworkConfig, default_agent_id,
};
use sandkeeper_agent::images::{ImagesConfig, RegistryConfig};
use sandkeeper_agent::{AgentConfig, ContainerdConfig, ProcessConfig, RuntimeConfig, SimulatedConfig};
use serde::Deserialize;

use super::image::{self, RegistryArgs};
use super::service::{self, ServiceArgs};
use super::settings;
use crate::context::Globals;
use crate::error::CliError;
use crate::{machine, parse};

/// Run an agent, which runs the sandboxes that the leader assigns to it
///
/// The agent keeps a session with every control node.
///
/// Settings are taken from flags, then `SANDKEEPER_*` variables, then the settings file, then defaults. The file is
/// TOML. Its keys are the long flag names with `_` in place of `-`; the logging and simulated runtime flags have no
/// keys. `servers` is a list. Labels and runtime classes go in the tables `[labels]` and `[runtime_classes]`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:\n  \
    sandkeeper agent --data-dir /var/lib/sandkeeper-agent --slots 16 \\\n      \
    --servers node-1:7600,node-2:7600,node-3:7600\n  \
    sandkeeper agent --data-dir D --label zone=a --pool gpu --cpu 8 --memory 32GiB --host 10.0.0.9\n  \
    sandkeeper agent --data-dir D --runtime containerd --runtime-class gvisor=io.containerd.runsc.v1\n  \
    sandkeeper agent --data-dir D --runtime simulated --count 1000 --start-time 20ms\n\n\
    List every control node in --servers, so that the agent can connect while one is down.\n\
    Sandboxes keep running when the agent stops, and the agent reattaches to them when it restarts.")]
pub struct AgentArgs {
    #[command(subcommand)]
    command: Option<AgentCommand>,
    /// Settings file
    #[arg(long, env = "SANDKEEPER_CONFIG", value_name = "FILE", hide_env_values = true)]
    config: Option<PathBuf>,
    /// Agent ID, unique in the cluster [default: the host name]
    #[arg(long, env = "SANDKEEPER_AGENT_ID", value_name = "ID", hide_env_values = true)]
    agent_id: Option<String>,
    /// Directory for the agent's ledger and for sandbox records, working directories, logs and volumes
    #[arg(long, env = "SANDKEEPER_DATA_DIR", value_name = "DIR", hide_env_values = true)]
    data_dir: Option<PathBuf>,
    /// Runtime that runs the sandboxes [default: process]
    #[arg(long, env = "SANDKEEPER_RUNTIME", value_enum, hide_env_values = true)]
    runtime: Option<Runtime>,
    /// Maximum number of sandboxes [default: 4 per CPU]
    #[arg(long, env = "SANDKEEPER_SLOTS", value_name = "N", hide_env_values = true)]
    slots: Option<u64>,
    /// CPU available to sandboxes, such as 500m, 0.5 or 2 [default: all CPUs of this machine]
    #[arg(long, env = "SANDKEEPER_CPU", value_parser = parse::cpu, hide_env_values = true)]
    cpu: Option<u64>,
    /// Memory available to sandboxes, such as 64MiB or 1GiB [default: all memory of this machine]
    #[arg(long, env = "SANDKEEPER_MEMORY", value_parser = parse::bytes, hide_env_values = true)]
    memory: Option<u64>,
    /// Disk space available to volumes, such as 200GiB [default: a quarter of the data directory's file system]
    #[arg(long, env = "SANDKEEPER_DISK", value_name = "SIZE", value_parser = parse::bytes, hide_env_values = true)]
    disk: Option<u64>,
    /// URL under which this agent reaches the cluster's volume store [default: the control nodes' --volume-store]
    #[arg(long, env = "SANDKEEPER_VOLUME_STORE", value_name = "URL", hide_env_values = true)]
    volume_store: Option<String>,
    /// Maximum number of processes and threads per sandbox [default: 4096]
    #[arg(long, env = "SANDKEEPER_PROCESSES", value_name = "N", value_parser = clap::value_parser!(u64).range(1..), hide_env_values = true)]
    processes: Option<u64>,
    /// Agent label that placement can select on; repeatable
    #[arg(long = "label", short = 'l', env = "SANDKEEPER_LABELS", value_name = "KEY=VALUE", value_parser = parse::pair, value_delimiter = ',', hide_env_values = true)]
    labels: Vec<(String, String)>,
    /// Pool that the agent belongs to [default: default]
    #[arg(long, env = "SANDKEEPER_POOL", hide_env_values = true)]
    pool: Option<String>,
    /// Address at which clients reach the ports of this agent's sandboxes [default: 127.0.0.1]
    #[arg(long, env = "SANDKEEPER_HOST", hide_env_values = true)]
    host: Option<String>,
    /// Host ports to assign to sandboxes that request no specific host port [default: 20000-29999]
    #[arg(long, env = "SANDKEEPER_PORT_RANGE", value_name = "FIRST-LAST", value_parser = parse::port_range, hide_env_values = true)]
    port_range: Option<RangeInclusive<u16>>,
    /// Subnet for sandboxes on the bridge network [default: 10.213.0.0/22]
    #[arg(long, env = "SANDKEEPER_NETWORK_SUBNET", value_name = "SUBNET", hide_env_values = true)]
    network_subnet: Option<Ipv4Net>,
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
    network_nat: Option<bool>,
    /// With --network-nat: DNS server for sandboxes; repeatable [default: this machine's DNS servers]
    #[arg(
        long = "network-dns",
        env = "SANDKEEPER_NETWORK_DNS",
        value_name = "ADDRESS",
        value_delimiter = ',',
        hide_env_values = true
    )]
    network_dns: Vec<Ipv4Addr>,
    /// With --network-nat: private network that sandboxes may reach, such as 10.1.2.0/24, or 10.1.2.3/32 for one host;
    /// repeatable [default: none]
    #[arg(
        long = "network-allow",
        env = "SANDKEEPER_NETWORK_ALLOW",
        value_name = "SUBNET",
        value_delimiter = ',',
        hide_env_values = true
    )]
    network_allow: Vec<Ipv4Net>,
    /// Time between SIGTERM and SIGKILL for sandboxes that set no grace period [default: 10s]
    #[arg(long, env = "SANDKEEPER_TERMINATE_GRACE", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    terminate_grace: Option<Duration>,
    /// Path of the containerd socket [default: /run/containerd/containerd.sock]
    #[arg(
        long,
        env = "SANDKEEPER_CONTAINERD_ADDRESS",
        value_name = "SOCKET",
        hide_env_values = true,
        help_heading = "Containerd runtime"
    )]
    containerd_address: Option<PathBuf>,
    /// Define a runtime class. RUNTIME is a containerd shim or a runc-compatible program; repeatable [default: runc,
    /// which is always defined]
    #[arg(long = "runtime-class", env = "SANDKEEPER_RUNTIME_CLASSES", value_name = "NAME=RUNTIME", value_parser = parse::pair, value_delimiter = ',', hide_env_values = true, help_heading = "Containerd runtime")]
    runtime_classes: Vec<(String, String)>,
    #[command(flatten)]
    registries: RegistryArgs,
    /// Number of agents that this process simulates
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Simulated runtime")]
    count: usize,
    /// Time that a sandbox takes to start
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, default_value = "0s", help_heading = "Simulated runtime")]
    start_time: Duration,
    /// Fraction of starts that fail, from 0 to 1
    #[arg(long, value_name = "SHARE", value_parser = parse::share, default_value = "0", help_heading = "Simulated runtime")]
    failure_rate: f64,
    /// Random seed that determines which starts fail
    #[arg(long, default_value_t = 0, help_heading = "Simulated runtime")]
    seed: u64,
    #[command(flatten)]
    service: ServiceArgs,
}

/// Subcommands that do not run an agent.
#[derive(Debug, Subcommand)]
enum AgentCommand {
    Image(image::ImageArgs),
}

/// The sandbox runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Run sandboxes as processes on this machine
    #[default]
    Process,
    /// Run sandboxes as containers in this machine's containerd
    Containerd,
    /// Run nothing; for capacity planning and load tests
    Simulated,
}

/// The settings file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AgentFile {
    agent_id: Option<String>,
    data_dir: Option<PathBuf>,
    servers: Vec<String>,
    runtime: Option<Runtime>,
    containerd_address: Option<PathBuf>,
    runtime_classes: BTreeMap<String, String>,
    registry_config: Option<PathBuf>,
    plain_http: Vec<String>,
    slots: Option<u64>,
    #[serde(deserialize_with = "settings::cpu")]
    cpu: Option<u64>,
    #[serde(deserialize_with = "settings::bytes")]
    memory: Option<u64>,
    #[serde(deserialize_with = "settings::bytes")]
    disk: Option<u64>,
    volume_store: Option<String>,
    processes: Option<u64>,
    labels: BTreeMap<String, String>,
    pool: Option<String>,
    host: Option<String>,
    #[serde(deserialize_with = "settings::port_range")]
    port_range: Option<RangeInclusive<u16>>,
    network_subnet: Option<Ipv4Net>,
    network_nat: bool,
    network_dns: Vec<Ipv4Addr>,
    network_allow: Vec<Ipv4Net>,
    #[serde(deserialize_with = "settings::duration")]
    terminate_grace: Option<Duration>,
}

/// Runs an agent until it receives a signal, or runs the subcommand.
pub async fn run(mut args: AgentArgs, globals: &Globals) -> Result<(), CliError> {
    if let Some(AgentCommand::Image(args)) = args.command.take() {
        return image::run(args, globals).await;
    }
    let service_args = args.service.clone();
    let config = resolve(args, globals)?;
    let token = service::start(&service_args)?;
    sandkeeper_agent::run(config, token).await.map_err(|error| CliError::Failed(Error::new(error)))
}

/// Builds the configuration: flags and variables override the file, which overrides defaults.
fn resolve(args: AgentArgs, globals: &Globals) -> Result<AgentConfig, CliError> {
    let file: AgentFile = settings::read(args.config.as_deref())?;
    let data_dir = args.data_dir.or(settings::beside(args.config.as_deref(), file.data_dir));
    let data_dir = settings::required(data_dir, "data_dir")?;
    let agent_id = settings::required(args.agent_id.or(file.agent_id).or_else(default_agent_id), "agent_id")?;
    let servers =
        if globals.servers.is_empty() && !file.servers.is_empty() { file.servers } else { globals.servers() };
    let processes = args.processes.or(file.processes).unwrap_or(DEFAULT_PROCESSES);
    if processes == 0 {
        return Err(CliError::Usage("processes must be at least 1".to_owned()));
    }
    let runtime = match args.runtime.or(file.runtime).unwrap_or_default() {
        Runtime::Process => RuntimeConfig::Process(ProcessConfig { processes, ..ProcessConfig::default() }),
        Runtime::Containerd => {
            let defaults = ContainerdConfig::default();
            let classes = args.runtime_classes;
            RuntimeConfig::Containerd(ContainerdConfig {
                address: args.containerd_address.or(file.containerd_address).unwrap_or(defaults.address),
                classes: if classes.is_empty() {
                    file.runtime_classes
                } else {
                    classes.into_iter().collect()
                },
                images: ImagesConfig {
                    registries: args.registries.over(RegistryConfig {
                        credentials: settings::beside(args.config.as_deref(), file.registry_config),
                        plain_http: file.plain_http,
                    }),
                    ..defaults.images
                },
                processes,
                ..defaults
            })
        }
        Runtime::Simulated => RuntimeConfig::Simulated(SimulatedConfig {
            start_time: args.start_time,
            failure_rate: args.failure_rate,
            count: args.count,
            seed: args.seed,
        }),
    };
    let capacity = Capacity {
        slots: args.slots.or(file.slots).unwrap_or_else(machine::slots),
        cpu_millis: args.cpu.or(file.cpu).unwrap_or_else(machine::cpu_millis),
        memory_bytes: settings::required(
            args.memory.or(file.memory).or_else(machine::memory_bytes),
            "memory",
        )?,
    };
    let labels = if args.labels.is_empty() { file.labels } else { args.labels.into_iter().collect() };
    let network = NetworkConfig {
        subnet: args.network_subnet.or(file.network_subnet).unwrap_or(DEFAULT_SUBNET),
        nat: args.network_nat.unwrap_or(file.network_nat),
        dns: if args.network_dns.is_empty() { file.network_dns } else { args.network_dns },
        allow: if args.network_allow.is_empty() { file.network_allow } else { args.network_allow },
    };
    let mut defaults = AgentConfig::new(agent_id, data_dir, servers);
    defaults.volumes.disk_bytes = args.disk.or(file.disk);
    defaults.volumes.store_url = args.volume_store.or(file.volume_store);
    Ok(AgentConfig {
        runtime,
        capacity,
        labels,
        pool: args.pool.or(file.pool).unwrap_or_else(|| DEFAULT_POOL.to_owned()),
        host: args.host.or(file.host).unwrap_or_else(|| defaults.host.clone()),
        network,
        port_range: args.port_range.or(file.port_range).unwrap_or(DEFAULT_PORT_RANGE),
        terminate_grace: args.terminate_grace.or(file.terminate_grace).unwrap_or(DEFAULT_TERMINATE_GRACE),
        ..defaults
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn resolved(line: &[&str]) -> Result<AgentConfig, CliError> {
        let cli = Cli::try_parse_from([&["sandkeeper", "agent"], line].concat()).unwrap();
        let Command::Agent(args) = cli.command else { panic!("not an agent") };
        resolve(args, &cli.globals)
    }

    #[test]
    fn defaults_are_what_the_machine_has() {
        let config = resolved(&["--data-dir", "d"]).unwrap();
        assert_eq!(config.servers, ["127.0.0.1:7600"]);
        assert_eq!(config.capacity.cpu_millis, machine::cpu_millis());
        assert!(config.capacity.memory_bytes > 0 && config.capacity.slots >= 4);
        assert_eq!((config.pool.as_str(), config.runtime.name()), ("default", "process"));
    }

    #[test]
    fn a_flag_is_before_the_file_and_the_file_before_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(
            &path,
            "servers = ['a:1', 'b:2']\ndata_dir = '/d'\nslots = 3\ncpu = '1.5'\nmemory = '1GiB'\n\
            runtime = 'process'\nprocesses = 64\npool = 'gpu'\nport_range = '30000-30999'\nnetwork_subnet = '10.9.0.0/24'\nnetwork_nat = true\nterminate_grace = '1s'\n[labels]\nzone = 'a'\n",
        )
        .unwrap();
        let path = path.to_str().unwrap();
        let config = resolved(&["--config", path, "--slots", "5"]).unwrap();
        assert_eq!(config.servers, ["a:1", "b:2"]);
        assert_eq!(config.capacity, Capacity { slots: 5, cpu_millis: 1500, memory_bytes: 1 << 30 });
        assert_eq!(config.pool, "gpu");
        let limit = |config: &AgentConfig| match &config.runtime {
            RuntimeConfig::Process(process) => process.processes,
            other => panic!("{other:?}"),
        };
        assert_eq!(limit(&config), 64);
        assert_eq!(limit(&resolved(&["--config", path, "--processes", "1"]).unwrap()), 1);
        assert_eq!((config.labels["zone"].as_str(), config.port_range), ("a", 30_000..=30_999));
        assert_eq!((config.terminate_grace, config.data_dir), (Duration::from_secs(1), PathBuf::from("/d")));
        let network = &config.network;
        assert_eq!((network.subnet.to_string().as_str(), network.nat), ("10.9.0.0/24", true));
        let config = resolved(&["--config", path, "--servers", "c:3", "--network-nat=false"]).unwrap();
        assert_eq!(config.servers, ["c:3"]);
        assert!(!config.network.nat, "what the file switches on can be switched off");
        assert!(resolved(&["--data-dir", "d", "--network-nat"]).unwrap().network.nat);
    }

    #[test]
    fn volume_settings_come_from_flags_before_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, "data_dir = '/d'\ndisk = '2GiB'\nvolume_store = 's3://a'\n").unwrap();
        let settings = |flags: &[&str]| {
            let volumes = resolved(&[&["--config", path.to_str().unwrap()], flags].concat()).unwrap().volumes;
            (volumes.disk_bytes.unwrap(), volumes.store_url.unwrap())
        };
        assert_eq!(settings(&[]), (2 << 30, "s3://a".to_owned()));
        assert_eq!(settings(&["--disk", "1GiB", "--volume-store", "s3://b"]), (1 << 30, "s3://b".to_owned()));
    }

    #[test]
    fn numbers_need_no_quotes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        let capacity = |text: &str| {
            std::fs::write(&path, format!("data_dir = '/d'\nslots = 1\n{text}")).unwrap();
            resolved(&["--config", path.to_str().unwrap()]).map(|config| config.capacity)
        };
        let wanted = |cpu_millis| Capacity { slots: 1, cpu_millis, memory_bytes: 1 << 20 };
        assert_eq!(capacity("cpu = 2\nmemory = 1048576").unwrap(), wanted(2000));
        assert_eq!(capacity("cpu = 0.5\nmemory = '1MiB'").unwrap(), wanted(500));
        let Err(CliError::Failed(error)) = capacity("cpu = true") else { panic!("it is no amount") };
        assert!(error.to_string().contains("key `cpu`: expected a string or a number"), "{error}");
    }

    #[test]
    fn containerd_is_where_the_operator_says() {
        let line = ["--data-dir", "d", "--runtime", "containerd"];
        let containerd = |more: &[&str]| match resolved(&[&line[..], more].concat()).unwrap().runtime {
            RuntimeConfig::Containerd(containerd) => containerd,
            other => panic!("{other:?}"),
        };
        assert_eq!(containerd(&[]).address, PathBuf::from("/run/containerd/containerd.sock"));
        let other =
            containerd(&["--containerd-address", "/x", "--runtime-class", "gvisor=io.containerd.runsc.v1"]);
        assert_eq!(other.address, PathBuf::from("/x"));
        assert_eq!(other.classes["gvisor"], "io.containerd.runsc.v1");
    }
}
