//! `sandkeeper reset`.

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

use super::discards;
use crate::target::{self, ChangeArgs, Target};

/// Restart a sandbox as its next generation, possibly on another agent
///
/// The sandbox keeps its volumes. Files outside them are discarded, also those that an earlier stop has kept. To restart
/// it with them, use `sandkeeper stop --keep-files` and `sandkeeper start`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper reset web\n  sandkeeper reset web --expected-revision 17")]
pub struct ResetArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Requests the next generation and prints the sandbox.
pub async fn run(args: ResetArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let request = v1::ResetSandboxRequest {
        request_id: args.guard.request_id,
        r#ref: Some(target.clone()),
        expected_revision: args.guard.expected_revision,
    };
    let before = discards::before(target, context).await.unwrap_or_default();
    let response = context.client.reset(request).await?;
    discards::note_memory(&before);
    discards::note_files(&before, "");
    context.output.response(&response, |response| target::row_or_none(response.sandbox.as_ref()))
}
