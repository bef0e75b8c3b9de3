//! `sandkeeper fork`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_cli_base::parse;
use sandkeeper_client::v1;

use super::wait;
use crate::target;
use crate::volume::{checkpoints, transfers};

/// Create a sandbox from the files of another one
///
/// The source keeps running. The new sandbox gets the source's specification, labels and failure policy, and its own
/// copy of the home and disk; its command starts from the beginning. A container of the runtime `oci` needs no disk:
/// it is frozen briefly, and its other files become an image. The source must have no named volumes or fixed host ports, and
/// the cluster must have a volume store.
///
/// The fork of a virtual machine, or of a container with --save-memory, also gets its memory, so the same processes
/// continue in both. A running source is suspended and resumed for that, which ends the commands that are connected
/// to it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper fork dev experiment --wait\n  \
    sandkeeper fork dev try-1 --ttl 1h --from-last-checkpoint")]
pub struct ForkArgs {
    /// Name or ID of the source sandbox
    #[arg(value_name = "NAME")]
    source: String,
    /// Name of the new sandbox
    #[arg(value_name = "NEW")]
    name: String,
    /// Wait until the new sandbox is running, and exit with 1 if it fails to start
    #[arg(long)]
    wait: bool,
    /// Queue the new sandbox for up to an hour instead of failing when no agent has capacity
    #[arg(long)]
    wait_for_capacity: bool,
    /// Terminate the new sandbox this long after its creation [default: when the source expires]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Use the last recorded checkpoints instead of making new ones
    #[arg(long)]
    from_last_checkpoint: bool,
    /// Copy no memory, and fail unless the root file system can be copied too
    #[arg(long)]
    files_only: bool,
    /// Idempotency key: repeating a request with the same ID returns the same sandbox [default: generated]
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    request_id: String,
}

/// Forks the sandbox and prints the new one.
pub async fn run(args: ForkArgs, context: &Context) -> Result<(), CliError> {
    let source = target::named(&args.source, context).await?;
    let mut request = v1::ForkSandboxRequest {
        request_id: args.request_id,
        r#ref: Some(source.clone()),
        name: args.name,
        ttl: args.ttl.map(|ttl| proto_duration("--ttl", ttl)).transpose()?,
        wait_for_capacity: args.wait_for_capacity,
        // The checkpoints are made below, where their progress can be shown.
        from_last_checkpoint: true,
        stopped: false,
        envs: std::collections::BTreeMap::new(),
        queue_timeout: None,
        files_only: args.files_only,
    };
    let mut source_image = None;
    if !args.from_last_checkpoint {
        let source =
            context.client.get(source.clone(), v1::ReadOptions::default()).await?.sandbox.unwrap_or_default();
        let has = |kind| source.volumes.iter().any(|mount| mount.kind() == kind);
        let has_own_files = !source.image.is_empty()
            && !has(v1::VolumeKind::Disk)
            && !has(v1::VolumeKind::Machine)
            && !matches!(source.phase(), v1::Phase::Stopping | v1::Phase::Stopped | v1::Phase::Pending);
        source_image = (has_own_files && has(v1::VolumeKind::Home)).then(|| source.image_digest.clone());
        // Only the server can save memory and disks as one unit, or commit a container. It rejects a source with named volumes, so the
        // checkpoints of that would be wasted.
        if has(v1::VolumeKind::Machine)
            || source.volumes.is_empty()
            || (!source.image.is_empty() && !has(v1::VolumeKind::Disk))
        {
            request.from_last_checkpoint = false;
        } else if !has(v1::VolumeKind::Named) {
            checkpoints::create(&transfers::refs(&source, |_| true), context).await?;
        }
    }
    let doing = format!("forking {}", args.source);
    let fork = Box::pin(context.client.fork(request));
    let v1::ForkSandboxResponse { header, sandbox } =
        transfers::of_sandbox(&doing, &context.client, &source, fork).await?;
    // A copy of the root file system is another image.
    if sandbox.as_ref().is_some_and(|fork| Some(&fork.image_digest) == source_image.as_ref()) {
        warning(&format!(
            "the fork has the home of {}, but nothing else that it has written since its start",
            args.source
        ));
    }
    wait::print_started(header, sandbox, args.wait, context).await
}
