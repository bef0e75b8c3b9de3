//! `sandkeeper version`.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, Output};
use serde::Serialize;

use crate::servers::CLUSTER_VERSION;

/// The commit that this program was built from.
pub static COMMIT: OnceLock<&str> = OnceLock::new();

/// How long to wait for a control node, unless `--deadline` is set.
const DEADLINE: Duration = Duration::from_secs(1);

/// Show the versions of this program and of a control node
///
/// If no control node responds, the command says so on standard error, and still exits with 0.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper version\n  sandkeeper version --client -o json")]
pub struct VersionArgs {
    /// Show only this program's version, and contact no cluster
    #[arg(long)]
    client: bool,
}

#[derive(Serialize)]
struct Versions {
    client: Program,
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<Server>,
}

#[derive(Serialize)]
struct Program {
    version: &'static str,
    commit: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_version: Option<u32>,
}

#[derive(Serialize)]
struct Server {
    node: String,
    version: String,
    cluster_version: u64,
}

/// What `--version` prints after the program's name.
pub fn long() -> String {
    let Program { version, commit, cluster_version } = program();
    match cluster_version {
        Some(cluster_version) => format!("{version} (commit {commit}, cluster version {cluster_version})"),
        None => format!("{version} (commit {commit}, client only)"),
    }
}

/// Prints the versions.
pub async fn run(args: &VersionArgs, globals: Globals) -> Result<(), CliError> {
    let format = Output::new(globals.output);
    let server = if args.client { None } else { server(globals).await.inspect_err(note_unknown).ok() };
    if !format.is_table() {
        return format.value(&Versions { client: program(), server });
    }
    let mut text = format!("sandkeeper {}", long());
    if let Some(Server { node, version, cluster_version }) = server {
        let _ = write!(text, "\nserver {version} (node {node}, cluster version {cluster_version})");
    }
    output::text(&text)
}

fn program() -> Program {
    Program {
        version: env!("CARGO_PKG_VERSION"),
        commit: COMMIT.get().unwrap_or(&"unknown"),
        cluster_version: CLUSTER_VERSION,
    }
}

async fn server(globals: Globals) -> Result<Server, CliError> {
    let context = Context::new(globals.with_context()?)?;
    let status = context.client_with_deadline(DEADLINE).status().await?;
    Ok(Server {
        node: status.header.unwrap_or_default().node,
        version: status.version,
        cluster_version: status.cluster_version,
    })
}

fn note_unknown(error: &CliError) {
    let message = error.message().unwrap_or_default();
    output::note_error(&format!(
        "The server's version is unknown: {}",
        message.trim_start_matches("error: ")
    ));
}
