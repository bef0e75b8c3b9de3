//! `sandkeeper doctor`. Each of `services`, `host` and `cluster` gathers facts within a timeout, and then turns them into
//! findings with pure functions.

mod agents;
mod bundle;
mod cluster;
mod connections;
mod container;
mod finding;
mod host;
mod probe;
mod services;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use sandkeeper_async::blocking;
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, Output};
use sandkeeper_cli_base::parse;
use sandkeeper_client::DEFAULT_DEADLINE;
use sandkeeper_setup::self_test::Download;

use self::bundle::Bundle;
use self::cluster::Checked;
use self::connections::Connections;
use self::finding::Report;
use self::probe::Prober;
use self::services::Installation;

/// Check this machine and the cluster, and show how to fix each problem
///
/// On this machine, it checks containers, control groups, user namespaces, volumes, egress, the firewall, limits, disks
/// and the clock, and the settings and certificates of installed services. In the cluster, it checks the quorum, the
/// control nodes, the backups, and the agents with their reservations and devices. It repairs nothing. --deadline limits
/// each check.
///
/// It also starts a real container with a network, for up to a minute. That needs no image, and contacts no other host
/// unless you pass --url.
///
/// Run it as the user who runs `sandkeeper dev`, or as root on a machine with services.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper doctor\n  \
    sudo sandkeeper doctor host --strict\n  \
    sandkeeper doctor host --url https://pypi.org/\n  \
    sudo sandkeeper doctor --bundle support.tar.gz\n  \
    sandkeeper doctor cluster --servers node-1:7600\n  \
    sandkeeper doctor -o json | jq '.findings[] | select(.status != \"ok\")'\n\n\
    Exit codes: 0 no errors, 1 errors, 2 usage error, 3 cluster unreachable or without a quorum.")]
pub struct DoctorArgs {
    /// What to check [default: both]
    #[arg(value_enum)]
    scope: Option<Scope>,
    /// Check the services whose server.toml, agent.toml or gateway.toml is in this directory [default: the services
    /// that systemd runs or has enabled]
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
    #[command(flatten)]
    download: Download,
    /// Also write what support needs to this new file, as a .tar.gz: the findings, the cluster's status, and the services'
    /// settings, metrics and logs, without secrets or users' data
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    bundle: Option<PathBuf>,
    /// Also exit with 1 if there are warnings
    #[arg(long)]
    strict: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scope {
    Host,
    Cluster,
}

/// Runs the checks and prints the findings.
pub async fn run(args: DoctorArgs, globals: Globals) -> Result<(), CliError> {
    if args.download.url.is_some() && args.scope == Some(Scope::Cluster) {
        return Err(CliError::Usage("--url tests this machine; use it with `doctor host`".to_owned()));
    }
    let bundle = args.bundle.as_deref().map(Bundle::begin).transpose()?;
    let prober = Prober(globals.deadline.unwrap_or(DEFAULT_DEADLINE));
    let installation = Installation::find(args.config_dir, prober).await?;
    let check_host = async {
        if args.scope == Some(Scope::Cluster) {
            return (Vec::new(), Connections::default(), Vec::new());
        }
        let is_client = args.scope.is_none() && !globals.servers.is_empty();
        tokio::join!(
            installation.check(prober),
            Connections::probe(&installation, prober),
            host::check(&installation, is_client, args.download, prober)
        )
    };
    let check_cluster = async {
        match args.scope {
            Some(Scope::Host) => Ok(Checked::default()),
            scope => Box::pin(cluster::check(globals.clone(), &installation, scope.is_some(), prober)).await,
        }
    };
    let ((services, connections, host), cluster) =
        output::with_progress("Checking", async { tokio::join!(check_host, check_cluster) }).await;
    blocking(probe::kill_hung_programs).await;
    let cluster = cluster?;
    let connections = connections.judge(&cluster.facts.nodes);
    let report = Report::new([services, connections, host, cluster.findings].concat());
    if let Some(bundle) = bundle {
        let collected = bundle.write(&report, &cluster.facts, &installation, prober);
        output::with_progress("Collecting", Box::pin(collected)).await?;
    }
    let format = Output::new(globals.output);
    let printed = if format.is_table() { output::text(&report.text()) } else { format.value(&report) };
    // The findings decide the exit code, also if the output pipe was closed.
    match report.exit_code(args.strict) {
        0 => printed,
        code => Err(CliError::Exit(code)),
    }
}
