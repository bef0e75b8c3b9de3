//! The settings of scheduled backups.

use std::time::Duration;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_control::config::BackupSchedule;
use sandkeeper_store::StoreUrl;

use super::args::ServerArgs;
use crate::settings::Origins;

/// The names of backups have whole seconds.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);
/// The leader lists all backups before and after each new one.
const MOST_KEPT: usize = 10_000;

/// The schedule, if there is a backup store.
pub(super) fn schedule(args: &ServerArgs, origins: &Origins) -> Result<Option<BackupSchedule>, CliError> {
    let Some(store) = &args.backup_store else {
        let given = [
            ("backup_interval", args.backup_interval.is_some()),
            ("backup_keep", args.backup_keep.is_some()),
        ];
        return match given.into_iter().find(|(_, is_given)| *is_given) {
            Some((key, _)) => Err(origins.error(key, format!("{key} needs backup_store"))),
            None => Ok(None),
        };
    };
    let store = store.parse::<StoreUrl>();
    let store =
        store.map_err(|error| origins.error("backup_store", format!("invalid URL: {}", error.reason())))?;
    let mut schedule = BackupSchedule::new(store);
    schedule.interval = args.backup_interval.unwrap_or(schedule.interval);
    schedule.keep = args.backup_keep.unwrap_or(schedule.keep);
    if schedule.interval < SHORTEST_INTERVAL {
        let why = format!("backup_interval must be at least {SHORTEST_INTERVAL:?}");
        return Err(origins.error("backup_interval", why));
    }
    if !(1..=MOST_KEPT).contains(&schedule.keep) {
        return Err(origins.error("backup_keep", format!("backup_keep must be between 1 and {MOST_KEPT}")));
    }
    Ok(Some(schedule))
}
