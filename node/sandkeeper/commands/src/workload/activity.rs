//! `sandkeeper activity`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note, warning};
use sandkeeper_client::v1::{self, ActivityKind, ActivityStatus};

use crate::target::Target;

/// How much of a subject, and how many lines of a failure's output, are shown without `--full`.
const SUBJECT_CHARS: usize = 100;
const OUTPUT_LINES: usize = 10;

/// Show a sandbox's commands, cells, file operations and refused connections
///
/// The last lines of output follow each failure. This also works after the sandbox has stopped or ended, by default for
/// a day. Secrets that can be recognized are not recorded; use --delete for any others.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper activity web\n  sandkeeper activity web --failed --full\n  \
    sandkeeper activity web -o json | jq -r '.entries[].subject'\n  sandkeeper activity web --delete")]
pub struct ActivityArgs {
    #[command(flatten)]
    target: Target,
    /// Show only what has failed or was refused
    #[arg(long)]
    failed: bool,
    /// Show whole commands and cells, and all output that is kept
    #[arg(long)]
    full: bool,
    /// Show only the last N entries
    #[arg(long, value_name = "N")]
    tail: Option<usize>,
    /// Delete all entries and the kept end of the log, instead of showing them
    #[arg(long, conflicts_with_all = ["failed", "full", "tail"])]
    delete: bool,
}

pub async fn run(args: &ActivityArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    if args.delete {
        let deleted = context.client.delete_activity(target).await?;
        return context
            .output
            .response(&deleted, |deleted| format!("Deleted the activity of {}.", deleted.sandbox_id));
    }
    let request = v1::GetActivityRequest { r#ref: Some(target), ..Default::default() };
    let mut found = context.client.activity(request).await?;
    found.entries.retain(|entry| !args.failed || entry.status() == ActivityStatus::Failed);
    found.entries.drain(..found.entries.len().saturating_sub(args.tail.unwrap_or(usize::MAX)));
    context.output.response(&found, |found| table(&found.entries, args.full))?;
    if found.truncated && args.tail.is_none() {
        note("Older entries may have been dropped.");
    }
    for text in &found.warnings {
        warning(text);
    }
    Ok(())
}

/// Output has a margin, so that it cannot pass for an entry.
fn table(entries: &[v1::ActivityEntry], is_full: bool) -> String {
    if entries.is_empty() {
        return "No activity.".to_owned();
    }
    let table = output::table(&["TIME", "KIND", "RESULT", "DURATION", "SUBJECT"], entries.iter().map(row));
    let mut lines: Vec<_> = table.lines().take(1).map(str::to_owned).collect();
    for (line, entry) in table.lines().skip(1).zip(entries) {
        lines.push(line.to_owned());
        if is_full && brief(&entry.subject) != entry.subject {
            lines.extend(entry.subject.lines().map(|line| format!("  > {line}")));
        }
        if is_full || entry.status() == ActivityStatus::Failed {
            let skipped = if is_full { 0 } else { entry.output.lines().count().saturating_sub(OUTPUT_LINES) };
            let gap = (skipped > 0 || entry.output_truncated).then_some("…");
            lines.extend(
                gap.into_iter().chain(entry.output.lines().skip(skipped)).map(|line| format!("  | {line}")),
            );
            lines.extend(entry.error.lines().map(|line| format!("  ! {line}")));
        }
    }
    lines.join("\n")
}

fn row(entry: &v1::ActivityEntry) -> Vec<String> {
    let word = |name: &str| name.rsplit('_').next().unwrap_or_default().to_lowercase();
    let result = match (entry.exit_code, entry.kind(), entry.status()) {
        (Some(code), ..) => format!("exit {code}"),
        (_, ActivityKind::Upload | ActivityKind::Download, ActivityStatus::Succeeded) => {
            human::bytes(entry.size_bytes)
        }
        (.., status) => word(status.as_str_name()),
    };
    let duration = entry.duration.and_then(|time| Duration::try_from(time).ok());
    vec![
        human::moment(entry.start_time),
        word(entry.kind().as_str_name()),
        result,
        duration.map_or_else(|| "-".to_owned(), human::stopwatch),
        brief(&entry.subject),
    ]
}

fn brief(subject: &str) -> String {
    let start = format!("{:.SUBJECT_CHARS$}", subject.trim().lines().next().unwrap_or_default());
    if start == subject.trim() { start } else { start + " …" }
}
