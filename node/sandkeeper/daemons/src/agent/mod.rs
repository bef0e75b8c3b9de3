//! `sandkeeper agent`: runs an agent on this machine.

mod args;
pub mod authorities;
mod extra;
#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::Error;
use futures::future::LocalBoxFuture;
use sandkeeper_agent::config::{
    Capacity, DEFAULT_POOL, DEFAULT_PORT_RANGE, DEFAULT_PROCESSES, DEFAULT_SUBNET, DEFAULT_TERMINATE_GRACE,
    NetworkConfig, default_agent_id,
};
use sandkeeper_agent::images::ImagesConfig;
use sandkeeper_agent::{
    AgentConfig, ContainerdConfig, HostDir, OciConfig, ProcessConfig, RuntimeConfig, SimulatedConfig,
};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{Entry, last_values};
use sandkeeper_transport::address::Host;

use self::args::AgentCommand;
pub use self::args::{AgentArgs, QemuArgs, Runtime, absolute_path, host_dir, proxy, subnet};
pub use self::extra::{ExtraSettings, name_settings};
use crate::machine;
use crate::reload::{Loaded, Reload};
use crate::settings::{self, Origins};
use crate::{image, service};

/// Reads the settings, and returns the future that runs the agent until it receives a signal, or runs the subcommand.
///
/// Call this before any thread starts, because containers without root need the process in a user namespace.
pub fn prepare(
    mut args: AgentArgs,
    globals: &Globals,
) -> Result<LocalBoxFuture<'_, Result<(), CliError>>, CliError> {
    if let Some(AgentCommand::Image(mut args)) = args.command.take() {
        args.prepare()?;
        return Ok(Box::pin(image::run(args, globals)));
    }
    // Signal handlers outlast the runtime that installs them.
    let early = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let reload = early.block_on(async { Reload::listen(args.config.as_deref()) })?;
    let (config, loaded) = resolve(args.clone(), globals)?;
    if let RuntimeConfig::Oci(oci) = &config.runtime {
        sandkeeper_agent::rootless::enter(&config.data_dir, oci.host_programs.is_some())?;
    }
    Ok(Box::pin(async move {
        let token = service::start(&loaded.service)?;
        loaded.traces()?.start("agent", &config.agent_id)?;
        let globals = globals.clone();
        let _reloads = reload.spawn(loaded, &[], move || resolve(args.clone(), &globals), drop);
        sandkeeper_agent::run(config, token).await.map_err(|error| CliError::Failed(Error::new(error)))
    }))
}

/// Builds the configuration: flags and variables override the file, which overrides defaults.
fn resolve(mut args: AgentArgs, globals: &Globals) -> Result<(AgentConfig, Loaded), CliError> {
    let mut servers: Vec<_> = globals.servers.iter().map(|server| Some(server.trim().to_owned())).collect();
    // The user did not write this file, so errors do not name its lines.
    settings::read(args.dev_config.take().as_deref(), |file| args.fill_from(&mut servers, file))?;
    let origins = settings::read(args.config.take().as_deref(), |file| args.fill_from(&mut servers, file))?;
    let data_dir = settings::required(args.data_dir.take(), "data_dir")?;
    let agent_id = settings::required(args.agent_id.take().or_else(default_agent_id), "agent_id")?;
    let servers =
        if servers.is_empty() { globals.servers() } else { checked_servers(servers, &data_dir, &origins)? };
    let host = args.host.take().map(|host| checked_host(&host, &data_dir, &origins)).transpose()?;
    let host = host.or(args.publish_address.filter(|own| !own.is_unspecified()).map(|own| own.to_string()));
    let runtime = runtime_config(&args, &origins)?;
    let capacity = Capacity {
        slots: args.slots.unwrap_or_else(machine::slots),
        cpu_millis: args.cpu.unwrap_or_else(machine::cpu_millis),
        memory_bytes: settings::required(args.memory.or_else(machine::memory_bytes), "memory")?,
    };
    let labels = last_values("--label", args.labels.into_iter().flatten().collect());
    let authorities = args.network_ca.as_deref().map(authorities::read).transpose();
    let network = NetworkConfig {
        authorities: authorities.map_err(|error| origins.error("network_ca", format!("{error:#}")))?,
        proxy_all: args.network_proxy_all.unwrap_or_default(),
        open_firewall: args.network_open_firewall.unwrap_or_default(),
        subnet: args.network_subnet.unwrap_or(DEFAULT_SUBNET),
        publish_address: args.publish_address,
        nat: args.network_nat.unwrap_or_default(),
        dns: args.network_dns.into_iter().flatten().collect(),
        allow: args.network_allow.into_iter().flatten().collect(),
        proxy: args.network_proxy.map(|url| url.parse()).transpose().map_err(CliError::Usage)?,
    };
    if network.proxy.is_some() && !network.nat {
        return Err(origins.error("network_proxy", "sandboxes have no egress without NAT; set --network-nat"));
    }
    let mut defaults = AgentConfig::new(agent_id, data_dir, servers);
    defaults.tls.join_token = args.join_token.source();
    defaults.tls.dir = args.tls_dir.or_else(|| default_tls_dir(&defaults));
    defaults.volumes.disk_bytes = args.disk;
    defaults.volumes.disk_reserve = args.disk_reserve.unwrap_or_default();
    defaults.volumes.store_access = args.store_access.unwrap_or_default();
    defaults.volumes.store_url = args.volume_store;
    if args.cdi_dirs.iter().any(Option::is_some) {
        defaults.cdi_dirs = args.cdi_dirs.into_iter().flatten().collect();
    }
    let config = AgentConfig {
        runtime,
        capacity,
        labels,
        pool: args.pool.unwrap_or_else(|| DEFAULT_POOL.to_owned()),
        host: host.unwrap_or_else(|| defaults.host.clone()),
        network,
        port_range: args.port_range.unwrap_or(DEFAULT_PORT_RANGE),
        terminate_grace: args.terminate_grace.unwrap_or(DEFAULT_TERMINATE_GRACE),
        ephemeral: args.ephemeral.unwrap_or_default(),
        remember_servers: args.remember_servers.unwrap_or_default(),
        activity_retention: args.activity_retention.unwrap_or(defaults.activity_retention),
        max_tunnels: args.max_tunnels.map_or(defaults.max_tunnels, usize::from),
        on_pressure: args.on_pressure.unwrap_or_default(),
        listen_http: args.listen_http,
        device_kinds: args.device_kinds.into_iter().flatten().collect(),
        ..defaults
    };
    args.service.traces.resolve(&origins)?;
    Ok((config, Loaded::new(args.service, origins)))
}

/// The settings of the chosen runtime. A setting that only another runtime would obey is an error.
fn runtime_config(args: &AgentArgs, origins: &Origins) -> Result<RuntimeConfig, CliError> {
    let processes = args.processes.unwrap_or(DEFAULT_PROCESSES);
    if processes == 0 {
        return Err(origins.error("processes", "processes must be at least 1"));
    }
    let userns = args.userns.unwrap_or_default();
    let runtime = args.runtime.unwrap_or_default();
    if let Some(key) = args.virtual_machines.unused_by(runtime) {
        return Err(origins.error(key, "only virtual machines have this setting; set --runtime qemu"));
    }
    let host_programs = args.host_programs.unwrap_or_default();
    if host_programs && matches!(runtime, Runtime::Containerd | Runtime::Qemu) {
        return Err(origins.error("host_programs", "this runtime runs only images; set --runtime oci"));
    }
    let host_dirs = checked_host_dirs(&args.host_dirs, runtime, origins)?;
    let images = || {
        let registries = args.registries.clone().config();
        if registries.credentials.as_deref().is_some_and(is_pipe) {
            let problem = "a pipe cannot be used, because every pull reads the credentials again; use a file";
            return Err(origins.error("registry_config", problem));
        }
        Ok(ImagesConfig {
            registries,
            loading: args.image_loading.unwrap_or_default(),
            ..ImagesConfig::default()
        })
    };
    Ok(match runtime {
        Runtime::Process | Runtime::Qemu if userns => {
            return Err(origins.error("userns", "only containers have a user namespace; set --runtime oci"));
        }
        Runtime::Process | Runtime::Containerd if args.allow_nesting == Some(true) => {
            return Err(origins.error("allow_nesting", "this runtime has no nesting; set --runtime oci"));
        }
        Runtime::Process | Runtime::Containerd | Runtime::Qemu if args.allow_save_memory == Some(true) => {
            return Err(origins.error("allow_save_memory", "only containers of --runtime oci need this"));
        }
        Runtime::Process => RuntimeConfig::Process(ProcessConfig { processes, ..ProcessConfig::default() }),
        Runtime::Oci => {
            let mut config = OciConfig::default();
            config.classes = args.runtime_classes.iter().flatten().cloned().collect();
            config.images = images()?;
            config.processes = processes;
            config.userns = userns;
            config.host_dirs = host_dirs;
            config.allow_nesting = args.allow_nesting.unwrap_or_default();
            config.allow_save_memory = args.allow_save_memory.unwrap_or_default();
            config.allow_socketcall = args.allow_socketcall.unwrap_or_default();
            config.host_programs =
                host_programs.then(|| ProcessConfig { processes, ..ProcessConfig::default() });
            RuntimeConfig::Oci(config)
        }
        Runtime::Containerd => {
            let defaults = ContainerdConfig::default();
            RuntimeConfig::Containerd(ContainerdConfig {
                address: args.containerd_address.clone().unwrap_or(defaults.address),
                classes: args.runtime_classes.iter().flatten().cloned().collect(),
                images: images()?,
                processes,
                userns,
                allow_socketcall: args.allow_socketcall.unwrap_or_default(),
                ..defaults
            })
        }
        Runtime::Qemu if args.runtime_classes.iter().flatten().next().is_some() => {
            let problem = "the qemu runtime has only the class qemu; set --runtime oci for others";
            return Err(origins.error("runtime_classes", problem));
        }
        Runtime::Qemu => {
            let mut config = args.virtual_machines.config();
            config.containerd_address = args.containerd_address.clone().unwrap_or(config.containerd_address);
            config.images = images()?;
            config.processes = processes;
            RuntimeConfig::Qemu(config)
        }
        Runtime::Simulated => RuntimeConfig::Simulated(SimulatedConfig {
            start_time: args.start_time,
            failure_rate: args.failure_rate,
            count: args.count,
            seed: args.seed,
        }),
    })
}

fn checked_host_dirs(
    entries: &[Entry<(String, String)>],
    runtime: Runtime,
    origins: &Origins,
) -> Result<Vec<HostDir>, CliError> {
    let parse = |(name, rest): &(String, String)| match runtime {
        Runtime::Oci => HostDir::parse(name.trim(), rest.trim(), false),
        _ => Err("only containers of --runtime oci mount host directories".to_owned()),
    };
    let dirs: Result<_, _> = entries.iter().flatten().map(parse).collect();
    dirs.map_err(|problem| origins.error("host_dirs", problem))
}

/// `DATA_DIR/tls`, if the agent has a certificate there or can obtain one.
fn default_tls_dir(config: &AgentConfig) -> Option<PathBuf> {
    let dir = config.data_dir.join("tls");
    // An unreadable certificate must be an error, and not a reason to use plain text.
    let found = dir.join(sandkeeper_pki::files::CERTIFICATE).symlink_metadata();
    let is_absent =
        found.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory));
    (config.tls.join_token.is_some() || (!is_absent && dir.exists())).then_some(dir)
}

/// Checks the control nodes' addresses. Release 0.1.0 skipped an invalid one, so an agent that has run before only gets a
/// warning while another is valid.
fn checked_servers(
    servers: Vec<Entry<String>>,
    data_dir: &Path,
    origins: &Origins,
) -> Result<Vec<String>, CliError> {
    let mut valid = Vec::new();
    let mut problems = Vec::new();
    for text in servers.into_iter().flatten().filter(|text| !text.is_empty()) {
        match origins.dialable("servers", &text) {
            Ok(address) => valid.push(address),
            Err(error) => {
                problems.push(format!("invalid control node address `{text}`: {error}; expected HOST:PORT"))
            }
        }
    }
    for problem in problems {
        if valid.is_empty() || !data_dir.join("ledger").exists() {
            return Err(origins.error("servers", problem));
        }
        origins.warn("servers", problem);
    }
    Ok(valid)
}

/// Checks the host of the sandboxes' endpoints. Release 0.1.0 accepted any, so an agent that has run before only gets a
/// warning. The control nodes reject it if the invalid host is not the one that they have recorded.
fn checked_host(text: &str, data_dir: &Path, origins: &Origins) -> Result<String, CliError> {
    const ADVICE: &str = "use the host name or IP address at which clients reach this machine";
    match text.trim().parse::<Host>() {
        Ok(host) => {
            if host.is_wildcard() {
                origins.warn("host", format!("other machines cannot connect to `{text}`; {ADVICE}"));
            }
            Ok(text.trim().to_owned())
        }
        Err(error) => {
            let problem = format!("invalid host `{text}`: {error}; {ADVICE}");
            if !data_dir.join("ledger").exists() {
                return Err(origins.error("host", problem));
            }
            origins.warn("host", problem);
            Ok(text.to_owned())
        }
    }
}

fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.file_type().is_fifo())
}

/// Checks the settings without starting an agent. Blocks.
pub fn check_settings(args: AgentArgs, globals: &Globals) -> Result<AgentConfig, CliError> {
    let (config, _) = resolve(args, globals)?;
    sandkeeper_agent::check_config(&config).map_err(Error::new)?;
    Ok(config)
}
