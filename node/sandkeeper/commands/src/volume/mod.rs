//! `sandkeeper volume`.

pub mod checkpoints;
mod snapshot;
pub mod transfers;
mod verify;
pub mod view;

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse;
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use super::target::RequestId;

/// Manage volumes and their snapshots
///
/// A volume is a disk of a fixed size that outlives a stop or a move of its sandbox. Mount a named volume with `create
/// --volume NAME:/PATH`. The home and the disk of a sandbox are the volumes SANDBOX.home and SANDBOX.disk.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper volume create data --size 10GiB\n  \
    sandkeeper run --volume data:/data -- sh -c 'date >> /data/log'\n  sandkeeper volume list\n  \
    sandkeeper volume snapshot create base --volume dev.home")]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Debug, Subcommand)]
enum VolumeCommand {
    /// Create a named volume, empty or from a snapshot
    ///
    /// The volume takes no disk space until a sandbox mounts it.
    #[command(after_help = "Examples:\n  sandkeeper volume create data --size 10GiB\n  \
        sandkeeper volume create copy --from base")]
    Create {
        /// Volume name, unique in the namespace: up to 63 characters from a-z, 0-9 and -
        name: String,
        /// Size, from 16MiB to 1TiB [default: the snapshot's size, or 5GiB]
        #[arg(long, value_parser = parse::volume_size)]
        size: Option<u64>,
        /// Start with the contents of this snapshot
        #[arg(long, value_name = "SNAPSHOT", value_parser = NonEmptyStringValueParser::new())]
        from: Option<String>,
        #[command(flatten)]
        id: RequestId,
    },
    /// List volumes, including homes and disks
    #[command(visible_alias = "ls")]
    #[command(
        after_help = "Examples:\n  sandkeeper volume list\n  sandkeeper volume list -A --agent agent-1"
    )]
    List {
        /// List volumes in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// Show only volumes that are pinned to this agent
        #[arg(long, value_name = "AGENT_ID")]
        agent: Option<String>,
    },
    /// Show a volume's holder, agent, usage and last checkpoint
    #[command(after_help = "Examples:\n  sandkeeper volume get data\n  \
        sandkeeper volume get dev.home -o json | jq .volume.pinned")]
    Get {
        /// Volume name
        name: String,
    },
    /// Delete a named volume and its data
    ///
    /// Deletion is refused while a sandbox holds the volume, even a stopped one. Snapshots of the volume are kept.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper volume delete data")]
    Delete {
        /// Volume name
        name: String,
        #[command(flatten)]
        id: RequestId,
    },
    /// Grow a volume
    ///
    /// The volume must be detached, so stop its sandbox first. The file system grows at the next start.
    #[command(after_help = "Examples:\n  sandkeeper volume resize data --size 20GiB\n  \
        sandkeeper stop dev --wait && sandkeeper volume resize dev.home --size 10GiB && sandkeeper start dev")]
    Resize {
        /// Volume name
        name: String,
        /// New size, which cannot be smaller than the current one
        #[arg(long, value_parser = parse::volume_size)]
        size: u64,
        #[command(flatten)]
        id: RequestId,
    },
    /// Save a volume's current contents to the volume store
    ///
    /// The command returns when everything that was written before it is in the store. It waits for up to 30 minutes
    /// unless --deadline is set.
    #[command(after_help = "Examples:\n  sandkeeper volume checkpoint dev.home")]
    Checkpoint {
        /// Volume name
        name: String,
        /// Return as soon as the checkpoint is requested
        #[arg(long)]
        no_wait: bool,
    },
    /// Release a detached volume from its agent, and give up the changes since its last checkpoint
    ///
    /// Use this when the agent will not return soon. The volume continues from its last checkpoint, or empty if it has
    /// none. If the agent returns, its copy becomes a snapshot named salvage-NAME-…. Without --force, the command only
    /// reports what would be lost.
    #[command(
        after_help = "Examples:\n  sandkeeper volume unpin data\n  sandkeeper volume unpin data --force"
    )]
    Unpin {
        /// Volume name
        name: String,
        /// Confirm that the changes since the last checkpoint may be lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        id: RequestId,
    },
    /// Replace a volume's files with those of one of its snapshots
    ///
    /// Use this to continue from a salvage snapshot, which has newer files than the volume. Stop the volume's sandbox
    /// first. Without --force, the command only reports what would be lost.
    #[command(after_help = "Examples:\n  sandkeeper stop dev --wait\n  \
        sandkeeper volume revert dev.home --to salvage-dev-home-3f9c01ab --force")]
    Revert {
        /// Volume name
        name: String,
        /// A snapshot that was taken from this volume
        #[arg(long, value_name = "SNAPSHOT", value_parser = NonEmptyStringValueParser::new())]
        to: String,
        /// Confirm that the volume's current files are lost, unless a snapshot has them
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        id: RequestId,
    },
    Verify(verify::VerifyArgs),
    /// End a restored cluster's dependence on the old cluster's objects in the volume store
    ///
    /// The command copies every checkpoint and image that is still under another cluster's id. Sandboxes keep running.
    /// If it is interrupted, run it again: it skips what is already copied. `cluster status` shows what is left.
    #[command(after_help = "Examples:\n  sandkeeper volume adopt")]
    Adopt,
    Snapshot(snapshot::SnapshotArgs),
}

/// Runs the subcommand.
pub async fn run(args: VolumeArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    let named = |name| v1::VolumeRef { namespace: context.namespace(), name };
    match args.command {
        VolumeCommand::Create { name, size, from, id } => {
            let request = v1::CreateVolumeRequest {
                request_id: id.request_id,
                namespace: context.namespace(),
                name,
                size_bytes: size.unwrap_or_default(),
                from_snapshot: from.unwrap_or_default(),
            };
            output.response(&client.create_volume(request).await?, |response| {
                view::row(response.volume.as_ref())
            })
        }
        VolumeCommand::List { all_namespaces, agent } => {
            let request = v1::ListVolumesRequest {
                namespace: if all_namespaces { String::new() } else { context.namespace() },
                agent_id: agent.unwrap_or_default(),
                read: Some(context.read()),
                ..Default::default()
            };
            output.response(&client.list_volumes(request).await?, |response| {
                match response.volumes.as_slice() {
                    [] => "No volumes.".to_owned(),
                    volumes => view::rows(volumes, all_namespaces, unix_time::now_nanos()),
                }
            })
        }
        VolumeCommand::Get { name } => {
            let response = client.get_volume(named(name), context.read()).await?;
            let details = |volume| view::details(volume, unix_time::now_nanos());
            output.response(&response, |_| response.volume.as_ref().map_or_else(String::new, details))
        }
        VolumeCommand::Delete { name, id } => {
            let deleted = format!("Deleted volume {name}.");
            let request = v1::DeleteVolumeRequest { request_id: id.request_id, r#ref: Some(named(name)) };
            output.response(&client.delete_volume(request).await?, |_| deleted)
        }
        VolumeCommand::Resize { name, size, id } => {
            let request = v1::ResizeVolumeRequest {
                request_id: id.request_id,
                r#ref: Some(named(name)),
                size_bytes: size,
            };
            output.response(&client.resize_volume(request).await?, |response| {
                view::row(response.volume.as_ref())
            })
        }
        VolumeCommand::Checkpoint { name, no_wait } => checkpoint(named(name), no_wait, context).await,
        VolumeCommand::Unpin { name, force, id } => unpin(named(name), force, id, context).await,
        VolumeCommand::Revert { name, to, force, id } => revert(named(name), to, force, id, context).await,
        VolumeCommand::Verify(args) => verify::run(args, context).await,
        VolumeCommand::Adopt => verify::adopt(context).await,
        VolumeCommand::Snapshot(args) => snapshot::run(args, context).await,
    }
}

async fn checkpoint(target: v1::VolumeRef, no_wait: bool, context: &Context) -> Result<(), CliError> {
    let response = if no_wait {
        context.client.checkpoint_volume(v1::CheckpointVolumeRequest { r#ref: Some(target), no_wait }).await?
    } else {
        checkpoints::create(std::slice::from_ref(&target), context).await?;
        let found = context.client.get_volume(target, v1::ReadOptions::default()).await?;
        v1::CheckpointVolumeResponse { header: found.header, volume: found.volume }
    };
    context.output.response(&response, |response| view::row(response.volume.as_ref()))
}

async fn revert(
    target: v1::VolumeRef,
    snapshot: String,
    force: bool,
    id: RequestId,
    context: &Context,
) -> Result<(), CliError> {
    if !force {
        let name = context
            .client
            .get_volume(target, v1::ReadOptions::default())
            .await?
            .volume
            .unwrap_or_default()
            .name;
        return Err(CliError::Failed(anyhow!(
            "reverting {name} discards its current files; keep them with `sandkeeper volume snapshot create NAME --volume \
             {name}` if you need them, and add --force to confirm"
        )));
    }
    let request = v1::RevertVolumeRequest { request_id: id.request_id, r#ref: Some(target), snapshot };
    context.output.response(&context.client.revert_volume(request).await?, |response| {
        view::row(response.volume.as_ref())
    })
}

async fn unpin(target: v1::VolumeRef, force: bool, id: RequestId, context: &Context) -> Result<(), CliError> {
    let found = context.client.get_volume(target.clone(), v1::ReadOptions::default()).await?;
    let volume = found.volume.clone().unwrap_or_default();
    let loss = view::loss(&volume, unix_time::now_nanos());
    let response = if force {
        context
            .client
            .unpin_volume(v1::UnpinVolumeRequest { request_id: id.request_id, r#ref: Some(target) })
            .await?
    } else if volume.attached_generation != 0 {
        let v1::Volume { name, holder, .. } = &volume;
        return Err(CliError::Failed(anyhow!(
            "cannot unpin {name}: it is attached to {holder}; stop {holder} first, or see `sandkeeper explain {}`",
            context.naming(holder)
        )));
    } else if volume.pinned {
        return Err(CliError::Failed(anyhow!(
            "unpinning {} gives up {loss}; add --force to confirm",
            volume.name
        )));
    } else {
        // Send nothing: the volume could be pinned by the time the request arrives.
        v1::UnpinVolumeResponse { header: found.header, volume: found.volume }
    };
    if volume.pinned {
        note(format!("Unpinned {} and gave up {loss}.", volume.name));
    } else {
        note(format!("Volume {} is not pinned.", volume.name));
    }
    context.output.response(&response, |response| view::row(response.volume.as_ref()))
}
