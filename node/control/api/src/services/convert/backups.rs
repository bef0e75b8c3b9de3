//! The schedule of backups, and the verdict on their results.

use std::time::Duration;

use sandkeeper_control_consensus::wall_clock::nanos;
use sandkeeper_control_settings::{BackupSchedule, DEFAULT_BACKUP_INTERVAL, DEFAULT_BACKUP_KEEP};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::BackupCondition;
use sandkeeper_statemachine::{BACKUPS_SINCE, BackupSettings, Rejection, State, Timestamp};
use sandkeeper_store::StoreUrl;

use super::durations;
use super::{Fields, invalid};

/// Beyond two intervals, a backup may be this late before it is overdue.
const GRACE: Duration = Duration::from_mins(1);
const SET_STORE: &str = "Run `sandkeeper setup --backup-store URL` on a control node, or `sandkeeper cluster \
                         backup-schedule --store URL`.";

/// Decodes a schedule, and fills in its defaults.
pub(crate) fn settings(wire: &v1::BackupSchedule) -> Result<BackupSettings, Rejection> {
    let store = wire.store.parse::<StoreUrl>().map_err(|error| invalid("store", error.reason()))?;
    let mut fields = Fields::default();
    let interval = wire.interval.and_then(|interval| durations::positive(&mut fields, "interval", &interval));
    let interval = interval.unwrap_or(nanos(DEFAULT_BACKUP_INTERVAL));
    let keep = if wire.keep == 0 { DEFAULT_BACKUP_KEEP as u32 } else { wire.keep };
    fields.done()?;
    Ok(BackupSettings::new(store.to_string(), interval, keep))
}

fn schedule(settings: &BackupSettings) -> v1::BackupSchedule {
    v1::BackupSchedule {
        store: settings.store.clone(),
        interval: Duration::from_nanos(settings.interval.unsigned_abs()).try_into().ok(),
        keep: settings.keep,
    }
}

/// The backups, as a node with the schedule `own` sees them. `is_remote`: it listens beyond loopback.
pub(crate) fn status(
    state: &State,
    own: Option<&BackupSchedule>,
    is_remote: bool,
    now: Timestamp,
) -> Option<v1::BackupStatus> {
    if state.cluster_version() < BACKUPS_SINCE {
        return None;
    }
    let backups = state.backups();
    let own = own.map(|own| BackupSettings::new(own.store.to_string(), nanos(own.interval), own.keep as u32));
    let active = own.as_ref().or(state.active_backup_settings());
    let last = backups.last.as_ref();
    let is_overdue = |settings: &BackupSettings| {
        let allowed = settings.interval.saturating_mul(2).saturating_add(nanos(GRACE));
        last.is_some_and(|last| now.0.saturating_sub(last.time.0) > allowed)
    };
    let (condition, warning) = match active {
        None if backups.settings.is_some() => (BackupCondition::Paused, String::new()),
        None if is_remote => (BackupCondition::Off, format!("the cluster takes no backups. {SET_STORE}")),
        None => (BackupCondition::Off, String::new()),
        Some(_) if let Some(reason) = &backups.failure => {
            let remedy =
                "Check the store, and that every control node has its credentials and may write to it";
            (BackupCondition::Failing, format!("scheduled backups fail: {reason}. {remedy}."))
        }
        Some(settings) if is_overdue(settings) => {
            (BackupCondition::Overdue, "a scheduled backup is overdue. Read the leader's log.".to_owned())
        }
        Some(_) if let Some(node) = last.and_then(|last| last.local_to.as_ref()) => {
            let problem =
                format!("the newest backup exists only on the disk of {node}, and would be lost with it");
            (BackupCondition::Local, format!("{problem}. {SET_STORE}"))
        }
        Some(_) => (BackupCondition::Ok, String::new()),
    };
    Some(v1::BackupStatus {
        schedule: backups.settings.as_ref().map(schedule),
        node_schedule: own.as_ref().map(schedule),
        last_time: last.map_or(0, |last| last.time.0),
        condition: condition.into(),
        warning,
    })
}
