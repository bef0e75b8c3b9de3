//! `sandkeeper owner`.

mod offboard;

use clap::{ArgGroup, Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_client::v1::transfer_ownership_request::Resource;
use sandkeeper_system::unix_time;

use crate::target;

/// List owners, transfer what they own, and offboard them
///
/// Sandboxes, volumes, snapshots, jobs and SSH keys belong to whoever has created them: a subject that has signed in, or
/// else a token or a certificate. Name an owner by its ID, its email address or its token's name. Only admins manage owners.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper owner list\n  \
    sandkeeper owner transfer web -n eng --to bob@example.com\n  sandkeeper owner offboard alice@example.com")]
pub struct OwnerArgs {
    #[command(subcommand)]
    command: OwnerCommand,
}

#[derive(Debug, Subcommand)]
enum OwnerCommand {
    /// List the owners that have a credential or a resource, or are blocked
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper owner list")]
    List,
    Transfer(TransferArgs),
    Offboard(offboard::OffboardArgs),
    /// Let an offboarded person sign in again
    ///
    /// Revoked tokens and SSH keys do not return.
    #[command(after_help = "Examples:\n  sandkeeper owner unblock alice@example.com")]
    Unblock {
        /// ID or email address
        owner: String,
    },
}

/// Give a sandbox with its volumes, a volume or a snapshot to another owner
///
/// In a private namespace, the previous owner's connections to the sandbox end within 5 seconds.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("resource").required(true))]
#[command(after_help = "Examples:\n  sandkeeper owner transfer web -n eng --to bob@example.com\n  \
    sandkeeper owner transfer --volume data -n eng --to token:ci\n  \
    sandkeeper owner transfer --snapshot base -n eng --to nobody")]
struct TransferArgs {
    /// Sandbox name or ID
    #[arg(group = "resource")]
    sandbox: Option<String>,
    /// Transfer this volume instead
    #[arg(long, value_name = "NAME", group = "resource")]
    volume: Option<String>,
    /// Transfer this volume snapshot instead
    #[arg(long, value_name = "NAME", group = "resource")]
    snapshot: Option<String>,
    /// The new owner, or `nobody`, which opens it to all users of its namespace
    #[arg(long, value_name = "OWNER")]
    to: String,
}

/// Runs the subcommand.
pub async fn run(args: OwnerArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        OwnerCommand::List => {
            let request = v1::ListOwnersRequest { read: Some(context.read()), ..Default::default() };
            let listed = context.client.list_owners(request).await?;
            context.output.response(&listed, |listed| rows(&listed.owners, unix_time::now_nanos()))
        }
        OwnerCommand::Transfer(args) => transfer(args, context).await,
        OwnerCommand::Offboard(args) => offboard::run(args, context).await,
        OwnerCommand::Unblock { owner } => {
            let response = context.client.unblock_owner(v1::UnblockOwnerRequest { owner }).await?;
            context.output.response(&response, |done| {
                format!("{} may sign in", human::owner_in_full(done.owner.as_ref()))
            })
        }
    }
}

async fn transfer(args: TransferArgs, context: &Context) -> Result<(), CliError> {
    let TransferArgs { sandbox, volume, snapshot, to } = args;
    let reference = |name: &String| v1::VolumeRef { namespace: context.namespace(), name: name.clone() };
    let (what, resource) = match (volume, snapshot) {
        (Some(name), _) => (format!("volume {name}"), Resource::Volume(reference(&name))),
        (_, Some(name)) => (format!("snapshot {name}"), Resource::Snapshot(reference(&name))),
        (None, None) => {
            let name = sandbox.unwrap_or_default();
            (format!("sandbox {name}"), Resource::Sandbox(target::named(&name, context).await?))
        }
    };
    let request = v1::TransferOwnershipRequest { resource: Some(resource), owner: to };
    context.output.response(&context.client.transfer_ownership(request).await?, |done| match &done.owner {
        Some(owner) => format!("{what} belongs to {}", human::owner_in_full(Some(owner))),
        None => format!("{what} has no owner, and is open to its namespace"),
    })
}

fn rows(owners: &[v1::OwnerSummary], now: i64) -> String {
    if owners.is_empty() {
        return "No owners.".to_owned();
    }
    let row = |summary: &v1::OwnerSummary| {
        let v1::Owner { id, name } = summary.owner.clone().unwrap_or_default();
        let counts =
            [summary.tokens, summary.ssh_keys, summary.sandboxes, summary.volumes, summary.snapshots];
        let times = [summary.last_use_time, summary.block_time].map(|time| human::ago(time, now));
        [id, human::or_none(&name)]
            .into_iter()
            .chain(counts.map(|count| count.to_string()))
            .chain(times)
            .collect()
    };
    output::table(
        &["ID", "NAME", "TOKENS", "SSH KEYS", "SANDBOXES", "VOLUMES", "SNAPSHOTS", "LAST USED", "BLOCKED"],
        owners.iter().map(row),
    )
}
