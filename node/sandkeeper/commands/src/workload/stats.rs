//! `sandkeeper stats`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, parse};
use sandkeeper_client::{text, v1};
use tokio::time::sleep;

use super::process_io::stopwatch;
use crate::target::Target;

/// Moves the cursor to the top left corner, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// Show the CPU, memory and disk usage of a sandbox
///
/// On a terminal, the table refreshes until you press Ctrl-C. Otherwise, and with -o json or -o yaml, one sample is
/// printed. The agent measures from outside, so this also works for a suspended sandbox, and does not keep an idle one
/// awake.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper stats web\n  sandkeeper stats web --once\n  \
    sandkeeper stats web --watch --interval 10s -o json")]
pub struct StatsArgs {
    #[command(flatten)]
    target: Target,
    /// Print one sample, even on a terminal
    #[arg(long, alias = "no-stream")]
    once: bool,
    /// Keep printing samples, even if the output is not a terminal. JSON has one sample per line
    #[arg(short, long, conflicts_with = "once")]
    watch: bool,
    /// Pause between samples
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::duration)]
    interval: Duration,
}

/// Prints one sample, or samples until the program is interrupted.
pub async fn run(args: &StatsArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let redraws = !args.once && context.output.is_table() && io::stdout().is_terminal();
    loop {
        let sample = context.client.stats(target.clone()).await?;
        if redraws {
            output::styled(&format!("{CLEAR_SCREEN}{}", text::escape(&table(&sample))))?;
        } else if args.watch {
            context.output.item(&sample, table)?;
        } else {
            return context.output.response(&sample, table);
        }
        sleep(args.interval).await;
    }
}

fn table(sample: &v1::GetSandboxStatsResponse) -> String {
    let stats = sample.stats.clone().unwrap_or_default();
    let known = |text: Option<String>| text.unwrap_or_else(|| human::NONE.to_owned());
    let mut rows = vec![
        ("cpu", known(stats.cpu_millis.map(|millis| format!("{:.1}%", millis as f64 / 10.0)))),
        ("cpu time", stopwatch(stats.cpu_time)),
        ("memory", known(stats.memory_bytes.map(|used| share(used, stats.memory_limit_bytes)))),
        ("peak memory", known(stats.peak_memory_bytes.map(human::bytes))),
        ("oom kills", known(stats.oom_kills.map(|count| count.to_string()))),
        ("tasks", known(stats.tasks.map(|count| count.to_string()))),
    ];
    let disk = |disk: &v1::DiskUsage| {
        ("disk", format!("{} at {}", share(disk.used_bytes, disk.size_bytes), disk.path))
    };
    rows.extend(stats.disks.iter().map(disk));
    rows.extend(stats.image.as_deref().map(|image| ("image", image_text(image))));
    output::fields(rows)
}

fn image_text(image: &v1::ImageStats) -> String {
    if !image.whole_reason.is_empty() {
        return format!("unpacked whole, because {}", image.whole_reason);
    }
    let present = share(image.present_bytes, Some(image.total_bytes));
    let error = if image.error.is_empty() { String::new() } else { format!("; {}", image.error) };
    format!("on demand, {present} present, files awaited: {}{error}", image.awaited_files)
}

/// `12MiB`, or `12MiB of 48MiB (25%)`.
fn share(used: u64, limit: Option<u64>) -> String {
    match limit {
        Some(limit @ 1..) => {
            format!(
                "{} of {} ({:.0}%)",
                human::bytes(used),
                human::bytes(limit),
                used as f64 * 100.0 / limit as f64
            )
        }
        _ => human::bytes(used),
    }
}
