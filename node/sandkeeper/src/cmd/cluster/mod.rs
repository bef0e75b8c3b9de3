//! `sandkeeper cluster`.

pub mod backup;
pub mod comparison;
mod confirm;
mod hardening;
pub(super) mod health;
mod members;
mod recover;
pub(super) mod security;
pub(super) mod status;
mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::with_progress;

use crate::cmd::support::version_check::explain_no_access_service;

/// A new node must catch up before it can vote.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_mins(2);
/// A snapshot of a million sandboxes takes half a minute, and a backup may have to wait for an earlier one.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);

/// Inspect and manage the control nodes
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper cluster status\n  sandkeeper cluster add 10.0.0.4:7601\n  \
    sandkeeper cluster transfer-leader node-2\n  sandkeeper cluster verify")]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the status of every control node
    ///
    /// Problems are listed above the table. The exit code is 3 if the cluster has lost its quorum, and 0 if it is only
    /// degraded. A node counts as unreachable after 2 s, or after a fifth of a --deadline above 10s.
    ///
    /// CLOCK is how far the node's clock is ahead of the time that the voters agree on. SECURITY is secured, open, or
    /// open+tls for a node that has a certificate but does not require it yet. A caller that is limited to a namespace
    /// sees only the nodes in --servers, with fewer columns.
    #[command(
        after_help = "Examples:\n  sandkeeper cluster status\n  sandkeeper cluster status -o json | jq -r .nodes[].answer.state"
    )]
    Status,
    /// List control nodes, and show which are down or lag behind
    #[command(after_help = "Examples:\n  sandkeeper cluster members --consistency local")]
    Members,
    /// Add a control node, which joins as a learner and becomes a voter once it has caught up, unless it runs with --non-voter
    #[command(after_help = "Examples:\n  sandkeeper cluster add 10.0.0.4:7601")]
    Add {
        /// Peer address of the new node, which must already be running
        #[arg(value_name = "HOST:PORT", value_parser = sandkeeper_cli_base::parse::address)]
        peer_address: String,
    },
    /// Remove a control node
    #[command(after_help = "Examples:\n  sandkeeper cluster remove node-4")]
    Remove {
        /// Node name or node ID
        member: String,
    },
    /// Transfer leadership to another control node
    #[command(
        after_help = "Examples:\n  sandkeeper cluster transfer-leader\n  sandkeeper cluster transfer-leader node-2"
    )]
    TransferLeader {
        /// Name or node ID of the new leader [default: the most up-to-date voter]
        #[arg(value_name = "MEMBER", default_value = "", hide_default_value = true)]
        to: String,
    },
    /// Compare the digests of all control nodes at one revision
    ///
    /// The exit code is 1 if two nodes differ, or if no majority responded and the check is inconclusive. It is 3 if
    /// there is no leader.
    #[command(after_help = "Examples:\n  sandkeeper cluster verify")]
    Verify,
    /// Make a control node write a snapshot of its state
    #[command(after_help = "Examples:\n  sandkeeper cluster snapshot --servers 10.0.0.4:7600")]
    Snapshot,
    /// Back up the cluster state to a file
    ///
    /// The backup contains every write acknowledged before it began, but no earlier history. Any control node can
    /// serve it, and writes continue meanwhile. The file is verified after it is written.
    #[command(after_help = "Examples:\n  sandkeeper cluster backup sandkeeper-$(date +%F).sk\n  \
        sandkeeper cluster backup - | gzip > backup.sk.gz")]
    Backup {
        /// File to write, which must not exist; a pipe, or - for standard output
        file: PathBuf,
    },
    BackupSchedule(backup::schedule::ScheduleArgs),
    /// List the scheduled backups in an object store
    ///
    /// This command reads the store directly, with the credentials in your environment, and needs no cluster. It lists
    /// the backups of every cluster in the store, oldest first. Pass one of the URLs to `cluster restore`.
    #[command(after_help = "Examples:\n  sandkeeper cluster list-backups s3://sandkeeper/production\n  \
        sandkeeper cluster list-backups /mnt/backups -o json | jq -r '.backups[-1].url'")]
    ListBackups {
        /// The store, as `cluster backup-schedule` shows it
        #[arg(env = "SANDKEEPER_BACKUP_STORE", value_name = "URL", hide_env_values = true)]
        store: String,
    },
    /// Create the first data directory of a new cluster from a backup
    ///
    /// This command works offline and changes no running cluster. The new cluster gets its own ID, so the old
    /// cluster's nodes and agents cannot be mistaken for its own. Until you run `cluster confirm-restore`, no sandbox
    /// is terminated for being absent from the backup, and no sandbox in the backup is started or recovered.
    #[command(
        after_help = "Examples:\n  sandkeeper cluster restore backup.sk --data-dir /var/lib/sandkeeper --name node-1\n  \
        sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper"
    )]
    Restore {
        /// The backup: a file, a pipe, - for standard input, or a URL from `cluster list-backups`
        file: PathBuf,
        /// Data directory to create, which must be empty or not exist
        #[arg(long, value_name = "DIR", value_parser = sandkeeper_cli_base::parse::path())]
        data_dir: PathBuf,
        /// Name of the node that will use the data directory [default: the host name]
        #[arg(long)]
        name: Option<String>,
        /// The saved CA directory. Its secrets.key files get the keys that the backup needs after a rotation
        #[arg(long, value_name = "DIR", value_parser = sandkeeper_cli_base::parse::path())]
        keys: Option<PathBuf>,
    },
    Hardening(hardening::HardeningArgs),
    Recover(recover::RecoverArgs),
    ConfirmRestore(confirm::ConfirmArgs),
    Secure(security::SecureArgs),
}

/// Runs the subcommand.
pub async fn run(args: ClusterArgs, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    match args.command {
        ClusterCommand::Status => status::run(context).await,
        ClusterCommand::Verify => verify::run(context).await,
        ClusterCommand::Members => {
            let response = context.client.list_members(context.read()).await?;
            output.response(&response, |response| members::rows(&response.members))
        }
        ClusterCommand::Add { peer_address } => {
            let client = context.client_with_deadline(MEMBERSHIP_DEADLINE);
            let what = format!("waiting for {peer_address} to catch up");
            let response = with_progress(&what, client.add_member(peer_address)).await?;
            output.response(&response, |response| members::rows(&response.members))
        }
        ClusterCommand::Remove { member } => {
            let client = context.client_with_deadline(MEMBERSHIP_DEADLINE);
            let response = with_progress("changing the membership", client.remove_member(member)).await?;
            output.response(&response, |response| members::rows(&response.members))
        }
        ClusterCommand::TransferLeader { to } => {
            let response = context.client.transfer_leadership(to).await?;
            output.response(&response, |response| format!("{} is the leader", response.leader))
        }
        ClusterCommand::Snapshot => {
            let client = context.client_with_deadline(SNAPSHOT_DEADLINE);
            let response = with_progress("waiting for the snapshot", client.trigger_snapshot()).await?;
            output.response(&response, |response| {
                let taken = format!("took a snapshot up to log index {}", response.snapshot_index);
                if response.node.is_empty() { taken } else { format!("{} {taken}", response.node) }
            })
        }
        ClusterCommand::Backup { file } => {
            backup::back_up(file, context.client_with_deadline(SNAPSHOT_DEADLINE), output).await
        }
        ClusterCommand::Restore { file, data_dir, name, keys } => {
            backup::restore(file, data_dir, name, keys, output).await
        }
        ClusterCommand::Hardening(args) => hardening::run(&args, context).await,
        ClusterCommand::BackupSchedule(args) => backup::schedule::run(args, context).await,
        ClusterCommand::ListBackups { store } => backup::list(&store, output).await,
        ClusterCommand::Recover(args) => recover::run(args, output).await,
        ClusterCommand::ConfirmRestore(args) => confirm::run(&args, context).await,
        ClusterCommand::Secure(args) => security::secure(args, context)
            .await
            .map_err(|error| explain_no_access_service("cluster secure", error)),
    }
}
