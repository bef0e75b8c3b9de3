//! The flags for a sandbox's network, privileges, devices, startup and shutdown.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, IdleAction};
use sandkeeper_client::v1::{self, probe::Check};

/// The network, privilege, device, readiness, grace period, idle and expiry flags.
#[derive(Args, Debug)]
#[group(id = "life", multiple = true)]
pub struct LifecycleArgs {
    /// Port that the workload listens on; HOSTPORT:PORT publishes it on that host port (bridge network); repeatable
    #[arg(long = "port", short = 'p', value_name = "[HOSTPORT:]PORT", value_parser = parse::published_port)]
    ports: Vec<parse::PublishedPort>,
    /// Network mode [default: the agent's, which is host for processes and bridge for containers]
    #[arg(long, value_enum)]
    network: Option<Network>,
    /// Ask the registry at each start whether the image's tag has moved, and pull the new image
    #[arg(long)]
    always_pull: bool,
    /// Let setuid programs such as sudo gain privileges (containers only)
    #[arg(long)]
    allow_setuid: bool,
    /// Let the sandbox run Docker, podman, bubblewrap and FUSE; needs an image, and an agent with --allow-nesting
    #[arg(long)]
    nesting: bool,
    /// Make nproc, free and /proc/meminfo show the sandbox's CPU and memory limits; needs an image
    #[arg(long)]
    show_limits: bool,
    /// Make a suspend save the container's processes and free its capacity; needs an agent with --allow-save-memory
    #[arg(long)]
    save_memory: bool,
    /// Keep all files of the container through every stop, drain, update and restart, until a reset or terminate
    #[arg(long)]
    keep_files: bool,
    /// Record no commands, output or transfers, and do not keep the log after the sandbox has stopped
    #[arg(long)]
    no_activity: bool,
    /// Mount the files of a cluster image read-only at this path; repeatable
    #[arg(long = "mount-image", value_name = "NAME:/PATH")]
    mount_images: Vec<String>,
    /// Mount a directory that an agent offers with --host-dir at this path; needs an image; repeatable
    #[arg(long = "mount-host", value_name = "NAME[/SUBDIR]:/PATH[:ro]")]
    mount_hosts: Vec<String>,
    /// Give the container N devices of this kind for itself, such as nvidia.com/gpu=2; repeatable
    ///
    /// N is a count, not an index, and defaults to 1. The cluster chooses the devices among those that agents offer with
    /// --device-kind. This needs an image, and the grant `devices`.
    #[arg(long = "device", value_name = "KIND[=N]", value_parser = parse::device)]
    devices: Vec<String>,
    /// Number of GPUs, of any one vendor, that the container gets for itself; short for --device gpu=N
    #[arg(long, value_name = "N", value_parser = parse::gpus)]
    gpus: Option<String>,
    /// Mount the root file system read-only (containers only)
    #[arg(long = "read-only")]
    read_only: bool,
    /// Readiness probe: the sandbox is RUNNING once this port accepts a connection
    #[arg(long, value_name = "PORT", value_parser = parse::port, group = "ready", help_heading = "Startup and shutdown")]
    ready_tcp: Option<i32>,
    /// Readiness probe: the sandbox is RUNNING once a GET returns 200 to 399; for example, 8080/healthz
    #[arg(long, value_name = "PORT[/PATH]", value_parser = parse::http_check, group = "ready", help_heading = "Startup and shutdown")]
    ready_http: Option<v1::HttpCheck>,
    /// Readiness probe: the sandbox is RUNNING once this command, run by sh in the sandbox, exits with 0
    #[arg(long, value_name = "CMD", group = "ready", help_heading = "Startup and shutdown")]
    ready_command: Option<String>,
    /// Delay before the first probe [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "ready", help_heading = "Startup and shutdown")]
    ready_delay: Option<Duration>,
    /// Interval between probes [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "ready", help_heading = "Startup and shutdown")]
    ready_period: Option<Duration>,
    /// Timeout for each probe [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "ready", help_heading = "Startup and shutdown")]
    ready_timeout: Option<Duration>,
    /// Mark the sandbox FAILED after this many failed probes [default: keep probing until --start-timeout]
    #[arg(long, value_name = "N", requires = "ready", help_heading = "Startup and shutdown")]
    ready_failures: Option<u32>,
    /// Mark the sandbox FAILED if it is not RUNNING this long after its agent was told to start it [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Startup and shutdown")]
    start_timeout: Option<Duration>,
    /// Time between SIGTERM and SIGKILL on termination [default: the agent's --terminate-grace]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Startup and shutdown")]
    grace: Option<Duration>,
    /// Run the command as process 1 of the container, for images with their own init system
    #[arg(long, help_heading = "Startup and shutdown")]
    no_init: bool,
    /// Suspend or stop the sandbox when nobody has been connected to it for this long
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Startup and shutdown")]
    idle_timeout: Option<Duration>,
    /// What to do after --idle-timeout [default: suspend]
    #[arg(
        long,
        value_enum,
        value_name = "ACTION",
        requires = "idle_timeout",
        help_heading = "Startup and shutdown"
    )]
    idle_action: Option<IdleAction>,
    /// With an idle timeout: the sandbox is not idle while it uses at least this much CPU, such as 0.1 or 100m
    #[arg(long, value_name = "CPUS", value_parser = parse::cpu, help_heading = "Startup and shutdown")]
    idle_cpu: Option<u64>,
    /// Pause the sandbox when it expires, instead of terminating it
    #[arg(long, value_enum, value_name = "ACTION", help_heading = "Startup and shutdown")]
    on_expiry: Option<IdleAction>,
    /// With --on-expiry: terminate the sandbox this long after it was paused [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Startup and shutdown")]
    paused_retention: Option<Duration>,
    /// With --on-expiry: the sandbox expires again this long after it was resumed or started [default: --ttl, or 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Startup and shutdown")]
    resume_ttl: Option<Duration>,
    /// With --on-expiry suspend: commands, file calls and port forwards resume the suspended sandbox
    #[arg(long, help_heading = "Startup and shutdown")]
    auto_resume: bool,
}

/// How a sandbox is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// No network
    None,
    /// Share the agent's network; the sandbox's ports are host ports
    Host,
    /// Use a separate network, and publish the sandbox's ports on host ports
    Bridge,
}

/// The API's value for `--network`.
pub fn network_mode(network: Option<Network>) -> v1::NetworkMode {
    match network {
        None => v1::NetworkMode::Unspecified,
        Some(Network::None) => v1::NetworkMode::None,
        Some(Network::Host) => v1::NetworkMode::Host,
        Some(Network::Bridge) => v1::NetworkMode::Bridge,
    }
}

impl LifecycleArgs {
    /// Copies the given flags into the request.
    pub fn fill(self, request: &mut v1::CreateSandboxRequest) -> Result<(), CliError> {
        let time =
            |flag: &str, time: Option<Duration>| time.map(|time| proto_duration(flag, time)).transpose();
        request.readiness = self.readiness()?;
        request.start_timeout = time("--start-timeout", self.start_timeout)?;
        request.termination_grace = time("--grace", self.grace)?;
        request.exposed_ports = self.ports.iter().map(|published| published.port).collect();
        let fixed = |published: &parse::PublishedPort| Some((published.port, published.host_port?));
        request.host_ports = self.ports.iter().filter_map(fixed).collect::<BTreeMap<_, _>>();
        request.network = network_mode(self.network).into();
        request.read_only_root = self.read_only;
        request.no_init = self.no_init;
        request.allow_setuid = self.allow_setuid;
        let action = match self.idle_action {
            None => v1::IdleAction::Unspecified,
            Some(IdleAction::Suspend) => v1::IdleAction::Suspend,
            Some(IdleAction::Stop) => v1::IdleAction::Stop,
        };
        request.idle = time("--idle-timeout", self.idle_timeout)?
            .map(|timeout| v1::IdlePolicy { timeout: Some(timeout), action: action.into() });
        let on_expiry = match self.on_expiry {
            None => v1::ExpiryAction::Unspecified,
            Some(IdleAction::Suspend) => v1::ExpiryAction::Suspend,
            Some(IdleAction::Stop) => v1::ExpiryAction::Stop,
        };
        let options = v1::SandboxOptions {
            on_expiry: on_expiry.into(),
            paused_retention: time("--paused-retention", self.paused_retention)?,
            resume_ttl: time("--resume-ttl", self.resume_ttl)?,
            auto_resume: self.auto_resume,
            egress_deny: Vec::new(),
            egress_headers: Vec::new(),
            egress_intercept: false,
            always_pull: self.always_pull,
            nesting: self.nesting,
            show_limits: self.show_limits,
            save_memory: self.save_memory,
            idle_cpu_millis: self.idle_cpu.map_or(0, |millis| u32::try_from(millis).unwrap_or(u32::MAX)),
            mount_images: self.mount_images.clone(),
            mount_hosts: self.mount_hosts.clone(),
            no_activity: self.no_activity,
            keep_files: self.keep_files,
            devices: self.devices.into_iter().chain(self.gpus).collect(),
        };
        request.options = (options != v1::SandboxOptions::default()).then(|| Box::new(options));
        Ok(())
    }

    fn readiness(&self) -> Result<Option<v1::Probe>, CliError> {
        let time =
            |flag: &str, time: Option<Duration>| time.map(|time| proto_duration(flag, time)).transpose();
        let check = match (&self.ready_tcp, &self.ready_http, &self.ready_command) {
            (Some(port), ..) => Check::Tcp(v1::TcpCheck { port: *port }),
            (_, Some(check), _) => Check::Http(check.clone()),
            (.., Some(command)) => {
                let command = vec!["sh".to_owned(), "-c".to_owned(), command.clone()];
                Check::Command(v1::CommandCheck { command })
            }
            (None, None, None) => return Ok(None),
        };
        Ok(Some(v1::Probe {
            check: Some(check),
            initial_delay: time("--ready-delay", self.ready_delay)?,
            period: time("--ready-period", self.ready_period)?,
            timeout: time("--ready-timeout", self.ready_timeout)?,
            failure_threshold: self.ready_failures.unwrap_or(0),
        }))
    }
}
