//! `sandkeeper cluster confirm-restore`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, with_progress};
use sandkeeper_client::v1::{self, RestoreMode};

/// The node asks the agents about every sandbox.
const DEADLINE: Duration = Duration::from_mins(2);
const PROGRESS: &str = "comparing the backup with the agents";

/// Confirm a restore or a recovery, and resume normal operation
///
/// Running sandboxes that are not in the restored state are terminated after the grace period. Sandboxes in the
/// restored state are started and recovered as usual. Run this once the agents have connected (`agents list`) and
/// you have reviewed `agents unknown` and the output of --dry-run.
///
/// Where agents show that the backup is out of date, the cluster keeps the stricter egress rules and the later expiry
/// times, and deletes the old values of secrets. The command also lists what it cannot verify, such as tokens and public
/// ports. Those work again.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper cluster confirm-restore --dry-run\n  sandkeeper cluster confirm-restore"
)]
pub struct ConfirmArgs {
    /// Only list what differs from the backup, and the access that comes back
    #[arg(long)]
    dry_run: bool,
    /// Also make all previews in the backup private, and close the egress of running sandboxes that no agent reports on
    #[arg(long)]
    close_unverified: bool,
    /// Go back to the backup's egress rules, secrets and expiry times, even where agents have newer ones
    #[arg(long, conflicts_with = "close_unverified")]
    trust_backup: bool,
}

/// Runs the command.
pub async fn run(args: &ConfirmArgs, context: &Context) -> Result<(), CliError> {
    let mode = match (args.close_unverified, args.trust_backup) {
        (true, _) => RestoreMode::CloseUnverified,
        (_, true) => RestoreMode::TrustBackup,
        _ => RestoreMode::Unspecified,
    };
    let client = context.client_with_deadline(DEADLINE);
    if args.dry_run {
        let review = with_progress(PROGRESS, client.review_restore(mode)).await?;
        let end = "Quotas, templates, cordons and the settings of sandboxes that do not run go back to the backup too.\n\
            This was a dry run. Nothing was changed.";
        return context.output.response(&review, |review| text(&review.findings, review.omitted, end));
    }
    let done = with_progress(PROGRESS, client.confirm_restore_with(mode)).await?;
    let end = "Restore confirmed. Sandboxes that are not in the cluster state will be terminated after the grace period. \
        Starts and recovery have resumed.";
    context.output.response(&done, |done| text(&done.findings, done.omitted, end))
}

fn text(findings: &[v1::RestoreFinding], omitted: u64, end: &str) -> String {
    let row = |found: &v1::RestoreFinding| {
        vec![found.kind.clone(), found.name.clone(), found.detail.clone(), human::or_none(&found.change)]
    };
    let mut parts = Vec::new();
    for (differs, title) in [
        (true, "These have changed since the backup. Without a CHANGE, they go back to it:"),
        (false, "These come from the backup, and may be out of date. Repeat any later change or revocation:"),
    ] {
        let rows: Vec<_> = findings.iter().filter(|found| found.differs == differs).map(row).collect();
        if !rows.is_empty() {
            parts.push(format!("{title}\n{}", output::table(&["KIND", "NAME", "DETAIL", "CHANGE"], rows)));
        }
    }
    parts.extend((omitted > 0).then(|| format!("{omitted} more are not listed.")));
    parts.push(end.to_owned());
    parts.join("\n\n")
}
