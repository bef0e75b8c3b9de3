//! `sandkeeper cluster backup-schedule`, and what `cluster status` and `doctor` report about scheduled backups.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, parse};
use sandkeeper_client::{v1, versions};
use sandkeeper_system::unix_time;

use crate::cluster::health::Status;
use crate::nodes::problem::{Kind, Problem};

/// Show or change where and how often the cluster stores backups
///
/// The leader takes the backups, so every control node needs access to the store: its credentials in the environment,
/// or permission to write to the directory. `sandkeeper setup --backup-store URL` arranges that, and sets the store.
///
/// Backups contain the environment variables of all sandboxes, so keep the store private. A control node with its own
/// --backup-store uses that one while it leads.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper cluster backup-schedule\n  \
    sandkeeper cluster backup-schedule --interval 15m --keep 96\n  \
    sandkeeper cluster backup-schedule --store s3://sandkeeper/backups")]
pub struct ScheduleArgs {
    /// Object store or directory for the backups
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(parse::any))]
    store: Option<String>,
    /// Time between backups [default: unchanged, at first 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    interval: Option<Duration>,
    /// Number of backups to keep [default: unchanged, at first 24]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Take no more backups. The existing ones stay
    #[arg(long, conflicts_with_all = ["store", "interval", "keep"])]
    off: bool,
}

/// Makes the changes that the flags name, and prints the schedule with its results.
pub async fn run(args: ScheduleArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    // A status is local, so this brings the node up to date first.
    client.list_members(v1::ReadOptions::default()).await?;
    let mut status = client.status().await?.backups.ok_or_else(|| {
        let needed = versions::BACKUP_SCHEDULE;
        anyhow!("a schedule of backups needs cluster version {needed}; upgrade every control node")
    })?;
    if args.off {
        status = client.set_backup_schedule(None).await?.backups.unwrap_or_default();
    } else if args.store.is_some() || args.interval.is_some() || args.keep.is_some() {
        let old = status.schedule.unwrap_or_default();
        let interval = args.interval.map(|interval| proto_duration("--interval", interval)).transpose()?;
        let schedule = v1::BackupSchedule {
            store: args.store.unwrap_or(old.store),
            interval: interval.or(old.interval),
            keep: args.keep.unwrap_or(old.keep),
        };
        if schedule.store.is_empty() {
            return Err(CliError::Usage(
                "the cluster has no schedule of backups yet; set --store".to_owned(),
            ));
        }
        status = client.set_backup_schedule(Some(schedule)).await?.backups.unwrap_or_default();
    }
    if context.output.is_table() {
        output::warning(&status.warning);
    }
    context.output.response(&status, |status| {
        let mut rows =
            vec![("schedule", status.schedule.as_ref().map_or_else(|| "off".to_owned(), describe))];
        rows.extend(status.node_schedule.as_ref().map(|own| ("this node's own", describe(own))));
        let last =
            (status.last_time != 0).then(|| human::moment_and_age(status.last_time, unix_time::now_nanos()));
        rows.push(("last backup", last.unwrap_or_else(|| "none".to_owned())));
        output::fields(rows)
    })
}

fn describe(schedule: &v1::BackupSchedule) -> String {
    let interval = schedule.interval.and_then(|interval| interval.try_into().ok()).unwrap_or_default();
    format!("to {} every {}, keeping {}", schedule.store, human::duration(interval), schedule.keep)
}

/// The backups as the leader sees them, or else as any node does.
pub fn status_of(nodes: &[Status]) -> Option<&v1::BackupStatus> {
    let statuses = nodes.iter().flat_map(|node| &node.result);
    statuses.max_by_key(|status| (status.state == "leader", status.term))?.backups.as_ref()
}

/// The age of the last backup, in words. None if there is nothing to report.
pub fn summary(status: &v1::BackupStatus, now: i64) -> Option<String> {
    match status.condition() {
        v1::BackupCondition::Paused => {
            Some("backups resume after `sandkeeper cluster confirm-restore`".to_owned())
        }
        _ if status.last_time != 0 => {
            Some(format!("the last backup is {} old", human::age(status.last_time, now)))
        }
        v1::BackupCondition::Off => None,
        _ => Some("no backup has been taken yet".to_owned()),
    }
}

/// The leader's warning, and one for the nodes under which backups would stop.
pub fn warnings(nodes: &[Status]) -> Vec<Problem> {
    let Some(status) = status_of(nodes) else { return Vec::new() };
    let mut messages: Vec<_> =
        (!status.warning.is_empty()).then(|| status.warning.clone()).into_iter().collect();
    let is_off = |status: &v1::BackupStatus| status.condition() == v1::BackupCondition::Off;
    let takes_none = |node: &&Status| node.result.iter().flat_map(|status| &status.backups).any(is_off);
    let without: Vec<_> = nodes.iter().filter(takes_none).map(|node| node.name.as_str()).collect();
    if !without.is_empty() && !is_off(status) {
        messages.push(format!(
            "no backups are taken while {} leads. Run `sandkeeper cluster backup-schedule --store URL`.",
            without.join(" or ")
        ));
    }
    messages.into_iter().map(|message| Problem::for_cluster(Kind::Backups, message)).collect()
}
