//! `sandkeeper logs`.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{Pipe, note};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::{LogStream, v1};

use crate::target::Target;

/// Show a sandbox's standard output and standard error
///
/// If a control node fails or the agent restarts, the output resumes where it stopped. If output is rotated away before
/// it can be shown, the command prints a warning, continues, and exits with 1. After a sandbox has stopped or ended, its
/// last 64 KiB are kept, by default for a day.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper logs web\n  sandkeeper logs web -f --tail 20\n  \
    sandkeeper logs web --since 10m --timestamps\n  sandkeeper logs web --since 2026-12-17T09:30:00Z")]
pub struct LogsArgs {
    #[command(flatten)]
    target: Target,
    /// Stream new output until the sandbox exits
    #[arg(short, long)]
    follow: bool,
    /// Show only the last LINES lines; 0 shows only new output [default: all]
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,
    /// Show only output since a time, given as an age (10m) or a timestamp (2026-12-17T09:30:00Z); accurate to one
    /// second
    #[arg(long, value_name = "DURATION|TIME", value_parser = since)]
    since: Option<Duration>,
    /// Prefix each line with the time it was written, accurate to one second
    #[arg(long)]
    timestamps: bool,
}

/// Parses a duration, or a time as the duration since then.
fn since(text: &str) -> Result<Duration, ParseError> {
    let Ok(time) = text.parse::<Timestamp>() else { return parse::duration(text) };
    Ok(Duration::try_from(Timestamp::now().duration_since(time)).unwrap_or_default())
}

/// Copies the log to standard output unchanged.
pub async fn run(args: &LogsArgs, context: &Context) -> Result<(), CliError> {
    let request = v1::StreamLogsRequest {
        r#ref: Some(args.target.resolve(context).await?),
        follow: args.follow,
        tail_lines: args.tail.unwrap_or_default(),
        since: since_when(args.tail, args.since)?,
        timestamps: args.timestamps,
        ..Default::default()
    };
    let mut logs = context.client.logs(request).await?;
    copy(&mut logs).await?;
    if logs.gaps() == 0 { Ok(()) } else { Err(CliError::Shown) }
}

/// The age of the oldest output to request. `--tail 0` maps to age zero, because the server reads 0 lines as all.
pub fn since_when(
    tail: Option<u32>,
    since: Option<Duration>,
) -> anyhow::Result<Option<prost_types::Duration>> {
    let since = if tail == Some(0) { Some(Duration::ZERO) } else { since };
    Ok(since.map(TryInto::try_into).transpose()?)
}

/// Copies the rest of a log to standard output, and warns where output is missing.
pub async fn copy(logs: &mut LogStream) -> Result<(), CliError> {
    let mut gaps = logs.gaps();
    while let Some(piece) = logs.next().await? {
        if logs.gaps() > gaps {
            note("warning: some output is missing here: the log was rotated or truncated before it was read");
        }
        gaps = logs.gaps();
        Pipe::Stdout.write(piece).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_duration_or_a_time() {
        assert_eq!(since("10m"), Ok(Duration::from_mins(10)));
        assert!(since("2020-01-01T00:00:00Z").unwrap() > Duration::from_hours(24 * 365));
        assert_eq!(since("2999-01-01T00:00:00Z"), Ok(Duration::ZERO));
        assert!(since("yesterday").unwrap_err().to_string().contains("not a duration"));
    }
}
