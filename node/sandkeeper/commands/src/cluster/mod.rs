//! The subcommands of `sandkeeper cluster` that only call the API.

pub mod backup_schedule;
pub mod comparison;
mod confirm;
mod hardening;
pub mod health;
mod members;
pub mod security;
pub mod status;
mod verify;

use std::time::Duration;

use clap::Subcommand;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::with_progress;

use crate::support::version_check::explain_no_access_service;

/// A new node must catch up before it can vote.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_mins(2);
/// A snapshot of a million sandboxes takes half a minute, and a backup may have to wait for an earlier one.
pub const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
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
    BackupSchedule(backup_schedule::ScheduleArgs),
    Hardening(hardening::HardeningArgs),
    ConfirmRestore(confirm::ConfirmArgs),
    Secure(security::SecureArgs),
}

/// Runs the subcommand.
pub async fn run(command: ClusterCommand, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    match command {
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
        ClusterCommand::Hardening(args) => hardening::run(&args, context).await,
        ClusterCommand::BackupSchedule(args) => backup_schedule::run(args, context).await,
        ClusterCommand::ConfirmRestore(args) => confirm::run(&args, context).await,
        ClusterCommand::Secure(args) => security::secure(args, context)
            .await
            .map_err(|error| explain_no_access_service("cluster secure", error)),
    }
}
