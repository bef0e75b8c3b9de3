//! On macOS and Windows, the commands of the module `linux` only say where they run.

#![expect(clippy::unused_async, reason = "Linux has the same signatures")]

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;

/// This program has no servers.
pub const CLUSTER_VERSION: Option<u32> = None;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local cluster (Linux only)
    Dev(AnyArgs),
    /// Set up a machine of a cluster (Linux only)
    Setup(AnyArgs),
    /// Run a control node (Linux only)
    Server(AnyArgs),
    /// Run an agent (Linux only)
    Agent(AnyArgs),
    /// Run a gateway (Linux only)
    Gateway(AnyArgs),
    /// Manage certificates (Linux only)
    Tls(AnyArgs),
    /// Check a machine and its cluster (Linux only)
    Doctor(AnyArgs),
    /// Show the state of a stopped control node (Linux only)
    Inspect(AnyArgs),
    /// Measure a cluster (Linux only)
    Bench(AnyArgs),
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Back up the cluster state to a file (Linux only)
    Backup(AnyArgs),
    /// List the scheduled backups (Linux only)
    ListBackups(AnyArgs),
    /// Restore a backup (Linux only)
    Restore(AnyArgs),
    /// Recover from the loss of the quorum (Linux only)
    Recover(AnyArgs),
}

// A line that was copied from the manual must get the advice, not an error about its flags.
#[derive(Args, Debug)]
pub struct AnyArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _words: Vec<OsString>,
}

pub fn run(_: Command, _: Globals) -> Result<(), CliError> {
    Err(needs_linux())
}

pub async fn run_cluster(_: ClusterCommand, _: &Context) -> Result<(), CliError> {
    Err(needs_linux())
}

fn needs_linux() -> CliError {
    let machine = if cfg!(windows) { "WSL" } else { "a virtual machine such as Lima's" };
    anyhow!(
        "this command runs only on Linux; run it on a machine of the cluster, or in {machine}. To use a cluster from here, \
         see `sandkeeper login --help`"
    )
    .into()
}

pub fn run_helper(_: &'static str) -> Option<ExitCode> {
    None
}

pub fn flush() {}
