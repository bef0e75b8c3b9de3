//! `sandkeeper dev`: a whole cluster on this machine, from child processes of this binary.

mod agent_flags;
mod agent_settings;
mod cluster;
mod demo;
mod devices;
mod gateway;
mod host_dirs;
mod https;
mod isolation;
mod launcher;
mod layout;
mod overcommit;
mod ports;
mod processes;
mod program;
mod ready;
mod security;
mod templates;
mod transcript;
mod volumes;
mod warm_pools;

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_agent::images::DEFAULT_SOCKET;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Hangup;
use sandkeeper_cli_base::output::{Pipe, note};
use sandkeeper_commands::template::install::{self, InstallFlags};
use sandkeeper_daemons::agent::{QemuArgs, Runtime};
use sandkeeper_daemons::gateway::{Judge0Args, SshArgs};
use sandkeeper_daemons::logging::{self, filter};
use sandkeeper_daemons::settings::Origins;
use sandkeeper_daemons::traces::TraceArgs;
use sandkeeper_setup::site::{Site, SiteArgs};
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::agent_flags::AgentFlags;
pub use self::cluster::Cluster;
use self::layout::Layout;
use self::overcommit::Overcommit;
use self::transcript::Transcript;
use self::volumes::VolumeSettings;

/// Run a local cluster of control nodes and agents
///
/// Sandboxes with an image run as isolated containers, also without root, if crun or runc is installed. Sandboxes without
/// one run as your own processes. The banner says what is isolated on this host.
///
/// With base port P, node i (0, 1, 2) listens on P+10i for clients and agents, on P+10i+1 for peers, and on P+10i+2
/// for metrics. A gateway listens on P+3, on P+4 for SSH, and on P+5 for DNS. `dev` prints a token for it, and writes
/// the variables for E2B's SDKs to gateway.env in the data directory.
///
/// If a process exits, `dev` reports it and prints the command that restarts it. The cluster keeps running
/// while a majority of the control nodes is up. Ctrl-C terminates the sandboxes and stops all processes. With
/// --data-dir, sandboxes that have volumes are stopped instead, so that they can be started in the next run.
/// Suspended virtual machines keep their saved memory.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper dev\n  sandkeeper dev --data-dir ./cluster --base-port 8600\n  \
    sandkeeper dev --data-dir ~/.sandkeeper --network-nat --install base --warm-min 1\n  sandkeeper dev --runtime oci --runtime-class gvisor=runsc\n  sandkeeper dev --runtime qemu\n  sandkeeper dev --secure\n  \
    sandkeeper dev --cpu-overcommit 20 --memory-overcommit 4\n  sandkeeper dev --device-kind nvidia.com/gpu\n  \
    sandkeeper dev --ssh-template box --ssh-open-signup\n  sandkeeper dev --demo"
)]
pub struct DevArgs {
    /// Number of control nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Number of agents
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(0..=64))]
    agents: u16,
    /// Slots per agent [default: the agents share 4 per CPU or 1 per 512 MiB, whichever is more; at least 4 each, times
    /// the larger overcommit ratio]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=MAX_SLOTS))]
    slots: Option<u64>,
    #[command(flatten)]
    overcommit: Overcommit,
    /// Runtime that runs the sandboxes [default: oci for sandboxes with an image, and process for the others]
    #[arg(long, value_enum)]
    runtime: Option<Runtime>,
    #[command(flatten)]
    agent: AgentFlags,
    /// Keep the cluster's data in this directory [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR", value_parser = sandkeeper_cli_base::parse::path())]
    data_dir: Option<PathBuf>,
    /// First port to listen on [default: 7600, or a free range if those ports are in use]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=65000))]
    base_port: Option<u16>,
    /// Require TLS and credentials, and write an admin's settings to client.env in the data directory
    #[arg(long)]
    secure: bool,
    /// Serve the gateway over HTTPS at *.sandkeeper.localhost, with an authority that gateway.env makes clients trust
    #[arg(long, conflicts_with = "demo")]
    https: bool,
    /// Build these built-in templates at start, if missing or outdated; comma-separated. Downloads need --network-nat
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = install::names(), conflicts_with = "demo")]
    install: Vec<String>,
    /// With --install: number of warm instances to keep of each template. `dev` waits for the first [default: 0, or
    /// unchanged]
    #[arg(long, value_name = "N", requires = "install", conflicts_with = "demo", value_parser = clap::value_parser!(u32).range(..=1000))]
    warm_min: Option<u32>,
    /// Run a scripted demo that checks each step, then exit
    #[arg(long)]
    demo: bool,
    /// Log filter for the control nodes, the agents and the gateway, in RUST_LOG syntax
    #[arg(long, value_name = "FILTER", default_value = filter::DEFAULT)]
    log_level: String,
    #[command(flatten)]
    volumes: VolumeSettings,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    judge0: Judge0Args,
    #[command(flatten)]
    virtual_machines: QemuArgs,
    #[command(flatten)]
    traces: TraceArgs,
    #[command(flatten)]
    install_flags: Box<InstallFlags>,
    #[command(flatten)]
    site_flags: Box<SiteArgs>,
    /// What those flags say.
    #[arg(skip)]
    site: Box<Site>,
    /// The absolute path of --agent-config.
    #[arg(skip)]
    agent_file: Option<PathBuf>,
    /// Each agent's share of this machine's slots, if no setting names their number.
    #[arg(skip)]
    default_slots: Option<u64>,
}

/// The number of agents in a benchmark cluster.
const BENCH_AGENTS: u16 = 64;
/// The most slots that an agent can have. Benchmark agents have this many.
const MAX_SLOTS: u64 = 4096;

/// Starts a benchmark cluster with capacity for a quarter of a million simulated sandboxes.
pub async fn simulated(nodes: u16, secure: bool) -> Result<Cluster, CliError> {
    let args = DevArgs {
        nodes,
        agents: BENCH_AGENTS,
        slots: Some(MAX_SLOTS),
        default_slots: None,
        overcommit: Overcommit::default(),
        runtime: Some(Runtime::Simulated),
        agent: AgentFlags::default(),
        data_dir: None,
        base_port: None,
        secure,
        https: false,
        install: Vec::new(),
        warm_min: None,
        install_flags: Box::default(),
        site_flags: Box::default(),
        site: Box::default(),
        agent_file: None,
        demo: false,
        log_level: "warn".to_owned(),
        volumes: VolumeSettings::default(),
        ssh: SshArgs::default(),
        judge0: Judge0Args::default(),
        virtual_machines: QemuArgs::default(),
        traces: TraceArgs::default(),
    };
    let mut cluster = Cluster::new(Layout::new(&args)?)?;
    note(cluster.layout().announcement());
    match cluster.start().await {
        Ok(_) => Ok(cluster),
        Err(error) => {
            cluster.keep_data();
            cluster.shut_down().await?;
            Err(error)
        }
    }
}

/// Runs the cluster until it is interrupted or the demo ends.
pub async fn run(mut args: DevArgs) -> Result<(), CliError> {
    tokio::task::block_in_place(|| args.read_site())?;
    if args.demo
        && (args.nodes < 3
            || args.agents < 2
            || args.slots() < 3
            || args.runtime.unwrap_or_default() != Runtime::Process)
    {
        let message = "--demo needs at least 3 nodes, 2 agents, 3 slots, and the process runtime";
        return Err(CliError::Usage(message.to_owned()));
    }
    check_install(&args)?;
    check_runtime(&args)?;
    for dir in &mut args.agent.host_dirs {
        tokio::task::block_in_place(|| host_dirs::keep_owner(dir, args.agent.userns))?;
    }
    args.judge0.config(&Origins::default())?;
    if args.ssh.config(&Origins::default())?.is_some() && args.demo {
        return Err(CliError::Usage("--demo starts no gateway, so it cannot serve SSH".to_owned()));
    }
    filter::parse(&args.log_level, "--log-level")?;
    logging::start_for_messages()?;
    let mut interrupts = Interrupts::new()?;
    let mut layout = Layout::new(&args)?;
    if !args.demo {
        tokio::task::block_in_place(|| layout.prepare_containers(!args.install.is_empty()))?;
        tokio::task::block_in_place(|| args.warn_of_blocked_egress());
    }
    let mut cluster = Cluster::new(layout)?;
    let mut transcript = Transcript::new();
    let mut interrupted = false;
    let outcome = tokio::select! {
        outcome = session(&args, &mut cluster, &mut transcript) => outcome,
        name = interrupts.next() => {
            note(format!("{name}: stopping"));
            interrupted = true;
            if args.demo { Err(CliError::Shown) } else { Ok(()) }
        }
    };
    // The logs of a failure are what the user needs next.
    if !interrupted && !matches!(outcome, Ok(()) | Err(CliError::PipeClosed)) {
        cluster.keep_data();
    }
    let stopped = tokio::select! {
        stopped = cluster.shut_down() => stopped,
        _ = interrupts.next() => {
            note("second signal received: exiting immediately; sandboxes may still be running");
            cluster.kill().await.and(Err(CliError::Shown))
        }
    };
    outcome.and(stopped)?;
    if args.demo { transcript.end(&cluster) } else { Ok(()) }
}

fn check_install(args: &DevArgs) -> Result<(), CliError> {
    let problem = if args.install.is_empty() {
        (*args.install_flags != InstallFlags::default())
            .then_some("flags such as --base-image and --build-arg need --install")
    } else {
        (args.agents == 0 || args.runtime.is_some_and(|runtime| runtime != Runtime::Oci))
            .then_some("--install needs an agent with the runtime oci, which builds the templates")
    };
    problem.map_or(Ok(()), |problem| Err(CliError::Usage(problem.to_owned())))
}

/// Fails immediately if this host lacks something that the agents need.
fn check_runtime(args: &DevArgs) -> Result<(), CliError> {
    let runtime = args.runtime.unwrap_or(Runtime::Oci);
    if !args.agent.runtime_classes.is_empty() && !matches!(runtime, Runtime::Oci | Runtime::Containerd) {
        return Err(CliError::Usage("--runtime-class needs --runtime oci or containerd".to_owned()));
    }
    if args.agent.allow_save_memory && !matches!(runtime, Runtime::Oci) {
        return Err(CliError::Usage("--allow-save-memory needs --runtime oci".to_owned()));
    }
    if !args.agent.host_dirs.is_empty() && (runtime != Runtime::Oci || args.demo) {
        return Err(CliError::Usage("--host-dir needs --runtime oci".to_owned()));
    }
    if !args.agent.device_kinds.is_empty() && (runtime != Runtime::Oci || args.demo) {
        return Err(CliError::Usage("--device-kind needs --runtime oci".to_owned()));
    }
    devices::check(&args.agent.device_kinds)?;
    if args.agent.allow_nesting && !matches!(runtime, Runtime::Oci | Runtime::Qemu) {
        return Err(CliError::Usage("--allow-nesting needs --runtime oci".to_owned()));
    }
    if args.virtual_machines.unused_by(runtime).is_some() {
        return Err(CliError::Usage(
            "--qemu, --vm-kernel, --vm-cpu-level and --vm-accel need --runtime qemu".to_owned(),
        ));
    }
    let socket = args.agent.containerd_address.as_deref().unwrap_or(Path::new(DEFAULT_SOCKET));
    match runtime {
        Runtime::Containerd => find_containerd(socket),
        Runtime::Qemu => {
            // `missing_for_qemu` already reports missing root privileges.
            let error =
                UnixStream::connect(socket).err().filter(|error| error.kind() != ErrorKind::PermissionDenied);
            let containerd = error.filter(|_| socket != Path::new(DEFAULT_SOCKET) || socket.exists()).map(|error| {
                let socket = socket.display();
                format!("cannot connect to containerd at {socket}: {error}; start it, or pass --containerd-address")
            });
            let missing = sandkeeper_agent::missing_for_qemu(&args.virtual_machines.config(), containerd);
            missing.map_or(Ok(()), |missing| Err(CliError::Failed(anyhow!(missing))))
        }
        Runtime::Process | Runtime::Oci | Runtime::Simulated => Ok(()),
    }
}

/// Fails immediately if containerd is unreachable. Agents would wait for it, in case it is restarting.
fn find_containerd(socket: &Path) -> Result<(), CliError> {
    UnixStream::connect(socket).map(drop).map_err(|error| {
        let socket = socket.display();
        CliError::Failed(match error.kind() {
            ErrorKind::PermissionDenied => anyhow!("cannot connect to containerd at {socket}: permission denied; \
             run this command with sudo"),
            ErrorKind::NotFound => anyhow!(
                "cannot find containerd at {socket}; start it, or set its socket with --containerd-address (on \
                 Debian, install it with `apt-get install containerd`)"
            ),
            _ => anyhow!(
                "cannot connect to containerd at {socket} ({error}); start it, or set its socket with \
                 --containerd-address"
            ),
        })
    })
}

async fn session(args: &DevArgs, cluster: &mut Cluster, transcript: &mut Transcript) -> Result<(), CliError> {
    if args.demo {
        return demo::run(cluster, transcript).await;
    }
    note(cluster.layout().announcement());
    let took = cluster.start().await? + cluster.start_gateway().await?;
    let installing = Instant::now();
    Box::pin(templates::install(args, &cluster.client, cluster.layout())).await?;
    let banner = cluster.welcome(took + installing.elapsed(), !args.install.is_empty()).await?;
    Pipe::Stdout.write(format!("{banner}\n")).await?;
    loop {
        note(cluster.unexpected_exit().await?);
    }
}

/// SIGINT, SIGTERM, and the SIGHUP of a closed terminal.
struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Hangup,
}

impl Interrupts {
    fn new() -> Result<Self, CliError> {
        let [interrupt, terminate] = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
        Ok(Self { interrupt: interrupt?, terminate: terminate?, hangup: Hangup::listen()? })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "interrupted",
            _ = self.terminate.recv() => "terminated",
            () = self.hangup.received() => "terminal closed",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn unreachable_containerd_fails_before_startup() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("containerd.sock");
        let Err(CliError::Failed(error)) = find_containerd(&socket) else { panic!("there is none") };
        assert!(error.to_string().contains("start it, or set its socket"), "{error}");
        let _listener = UnixListener::bind(&socket).unwrap();
        assert!(find_containerd(&socket).is_ok());
    }
}
