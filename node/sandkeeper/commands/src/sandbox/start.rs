//! `sandkeeper start`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

use super::{discards, wait};
use crate::target::{ChangeArgs, Target};

/// Start a stopped or exited sandbox as its next generation, with its volumes and kept files
///
/// The sandbox may start on another agent, unless one of its volumes is pinned. Starting a sandbox that is already
/// running has no effect. A sandbox with saved memory continues from that, unless you give --cold.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper start dev\n  sandkeeper start dev --wait\n  \
    sandkeeper start dev --wait-for-capacity\n  sandkeeper start box --cold")]
pub struct StartArgs {
    #[command(flatten)]
    target: Target,
    /// Wait until the sandbox is running, and exit with 1 if it fails to start
    #[arg(long)]
    wait: bool,
    /// Queue the sandbox instead of failing when no agent has capacity
    #[arg(long)]
    wait_for_capacity: bool,
    /// Discard the saved memory, and run the command from the beginning. A container keeps its files
    #[arg(long)]
    cold: bool,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Starts the sandbox and prints it.
pub async fn run(args: StartArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let request = v1::StartSandboxRequest {
        request_id: args.guard.request_id,
        r#ref: Some(target.clone()),
        expected_revision: args.guard.expected_revision,
        wait_for_capacity: args.wait_for_capacity,
        cold: args.cold,
        queue_timeout: None,
    };
    let before = discards::before(target, context).await.unwrap_or_default();
    let v1::StartSandboxResponse { header, sandbox } = context.client.start(request).await?;
    let restarts = if before.saved_on_machine.is_empty() {
        before.phase() == v1::Phase::Failed && before.running_timestamp != 0
    } else {
        args.cold
    };
    if restarts {
        discards::note_memory(&before);
        if !discards::has_root_on_volume(&before) && !before.has_kept_files {
            discards::note_files(&before, "");
        }
    }
    wait::print_started(header, sandbox, args.wait, context).await
}
