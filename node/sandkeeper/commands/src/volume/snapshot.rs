//! `sandkeeper volume snapshot`.

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use super::view;
use crate::target::RequestId;
use crate::volume::checkpoints;

/// Create, list and delete volume snapshots
///
/// A snapshot is a named checkpoint. Create volumes from it with `volume create --from` or `create --home-from`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper volume snapshot create base --volume dev.home --ready 2\n  \
    sandkeeper create alice --home-from base -- :pause\n  sandkeeper volume snapshot list")]
pub struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
    /// Checkpoint a volume and name the result
    ///
    /// The volume's sandbox keeps running. If the snapshot already exists and was taken from the same volume, its
    /// contents stay as they are and only --ready is applied.
    #[command(after_help = "Examples:\n  sandkeeper volume snapshot create base --volume dev.home\n  \
        sandkeeper volume snapshot create base --volume dev.home --ready 4")]
    Create {
        /// Snapshot name, unique in the namespace: up to 63 characters from a-z, 0-9 and -
        #[arg(value_name = "SNAPSHOT")]
        name: String,
        /// Volume to take the snapshot of
        #[arg(long, value_name = "NAME")]
        volume: String,
        /// Keep the snapshot cached on every agent that supports volumes, with this many clones prepared on each; at
        /// most 32 [default: 0, or unchanged]
        #[arg(long, value_name = "N")]
        ready: Option<u32>,
        /// Use the last recorded checkpoint instead of making a new one
        #[arg(long)]
        from_last_checkpoint: bool,
    },
    /// List snapshots
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper volume snapshot list -A")]
    List {
        /// List snapshots in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Delete a snapshot
    ///
    /// Deletion is refused while a volume that was created from the snapshot exists.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper volume snapshot delete base")]
    Delete {
        /// Snapshot name
        #[arg(value_name = "SNAPSHOT")]
        name: String,
        #[command(flatten)]
        id: RequestId,
    },
}

/// Runs the subcommand.
pub async fn run(args: SnapshotArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    let namespace = context.namespace();
    match args.command {
        SnapshotCommand::Create { name, volume, ready, from_last_checkpoint } => {
            let volume = v1::VolumeRef { namespace, name: volume };
            // The checkpoint is made here, where its progress can be shown.
            let exists = exists(&name, context).await?;
            if !from_last_checkpoint && !exists {
                checkpoints::create(std::slice::from_ref(&volume), context).await?;
            }
            let request = v1::CreateVolumeSnapshotRequest {
                volume: Some(volume),
                name,
                ready,
                // If an existing snapshot is deleted meanwhile, the server makes the checkpoint.
                from_last_checkpoint: from_last_checkpoint || !exists,
            };
            let response = client.create_volume_snapshot(request).await?;
            if response.existed {
                note("The snapshot already exists; its contents are unchanged.");
            }
            output.response(&response, |response| {
                view::snapshot_rows(response.snapshot.as_slice(), false, unix_time::now_nanos())
            })
        }
        SnapshotCommand::List { all_namespaces } => {
            let request = v1::ListVolumeSnapshotsRequest {
                namespace: if all_namespaces { String::new() } else { namespace },
                read: Some(context.read()),
                ..Default::default()
            };
            let response = client.list_volume_snapshots(request).await?;
            output.response(&response, |response| match response.snapshots.as_slice() {
                [] => "No snapshots.".to_owned(),
                snapshots => view::snapshot_rows(snapshots, all_namespaces, unix_time::now_nanos()),
            })
        }
        SnapshotCommand::Delete { name, id } => {
            let deleted = format!("Deleted snapshot {name}.");
            let request = v1::DeleteVolumeSnapshotRequest { request_id: id.request_id, namespace, name };
            output.response(&client.delete_volume_snapshot(request).await?, |_| deleted)
        }
    }
}

async fn exists(name: &str, context: &Context) -> Result<bool, CliError> {
    let request = v1::ListVolumeSnapshotsRequest {
        namespace: context.namespace(),
        name: name.to_owned(),
        ..Default::default()
    };
    Ok(!context.client.list_volume_snapshots(request).await?.snapshots.is_empty())
}
