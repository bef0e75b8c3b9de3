//! `sandkeeper usage`.

mod period;
mod report;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, Format};
use sandkeeper_client::v1;

/// Show the sandbox, CPU, memory and storage time of namespaces
///
/// A sandbox counts with its limits for as long as it has an allocation. -o csv writes the report for a spreadsheet.
///
/// A TIME is a month (2030-01), a date (2030-01-15), an RFC 3339 time, or a duration before now (7d). A month or a date
/// means its start in UTC. Usage is kept by the hour for 8 days, and by the day for 400 days. The period is widened to
/// those units, and the report states what it covers.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper usage -A\n  sandkeeper usage -n builds --since 7d --step day\n  \
    sandkeeper usage -A --since 2030-01 --until 2030-02 -o csv > january.csv"
)]
pub struct UsageArgs {
    /// Start of the period [default: the start of the month in which it ends, or of the day with --step hour]
    #[arg(long, value_name = "TIME", value_parser = period::time)]
    since: Option<Timestamp>,
    /// End of the period, which is not included [default: now]
    #[arg(long, value_name = "TIME", value_parser = period::time)]
    until: Option<Timestamp>,
    /// Show every namespace that you may read
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show a row for each hour or day [default: one row for each namespace]
    #[arg(long, value_enum)]
    step: Option<Step>,
    /// Show a row for each owner. What has no owner is left out
    #[arg(long)]
    by_owner: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Step {
    Hour,
    Day,
}

/// Reads and prints the usage.
pub async fn run(args: &UsageArgs, context: &Context) -> Result<(), CliError> {
    let step = match args.step {
        None => v1::UsageStep::Unspecified,
        Some(Step::Hour) => v1::UsageStep::Hour,
        Some(Step::Day) => v1::UsageStep::Day,
    };
    let end = args.until.unwrap_or_else(Timestamp::now);
    let since = args.since.map_or_else(|| period::default_start(end.min(Timestamp::now()), step), Ok)?;
    if since >= end {
        return Err(CliError::Usage(format!(
            "the period from {since:.0} to {end:.0} is empty; --since must be before --until, which is not included"
        )));
    }
    let is_all = args.all_namespaces && !context.is_confined();
    let request = v1::GetUsageRequest {
        namespace: if is_all { String::new() } else { context.namespace() },
        since: period::nanos(since),
        until: args.until.map_or(0, period::nanos),
        step: step.into(),
        read: Some(context.read()),
        page_token: String::new(),
        by_owner: args.by_owner,
    };
    let usage = context.client.get_usage(request).await?;
    if context.globals().output == Format::Csv {
        output::note(report::coverage(&usage));
        return output::text(&report::csv(&usage.records, args.by_owner));
    }
    context.output.response(&usage, |usage| report::table(usage, args.step.is_some()))
}
