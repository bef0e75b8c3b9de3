//! Records the schedule of backups, and the leader's results.

use sandkeeper_vocabulary::nanos::SECOND;

use crate::cluster::backups::{BackupChange, BackupSettings};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::{MAX_BACKUPS_KEPT, MAX_DURATION_NANOS, MAX_REASON_BYTES, MIN_BACKUP_INTERVAL_NANOS};
use crate::rejection::Rejection;

impl Draft {
    pub(in crate::decide) fn change_backups(
        &mut self,
        cause: &mut Cause,
        change: &BackupChange,
    ) -> Result<Outcome, Rejection> {
        let mut change = change.clone();
        let reason = match &mut change {
            BackupChange::Scheduled(Some(settings)) => {
                check(settings)?;
                let seconds = settings.interval / SECOND;
                format!("to {} every {seconds} s, keeping {}", settings.store, settings.keep)
            }
            BackupChange::Scheduled(None) => "turned off".to_owned(),
            BackupChange::Root(fingerprint) => format!("a restore needs the CA {fingerprint}"),
            BackupChange::Stored(backup) => format!("taken at {}", self.state().format_time(backup.time)),
            BackupChange::Failed(reason) => {
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
                reason.clone()
            }
        };
        let before = self.state().backups();
        if before.clone().after(&change) != before {
            self.push(cause, Subject::default(), 0, EventKind::Backup(Box::new(change)), reason);
        }
        Ok(Outcome::Done)
    }
}

fn check(settings: &BackupSettings) -> Result<(), Rejection> {
    if !(1..=MAX_REASON_BYTES).contains(&settings.store.len()) {
        return Err(Rejection::invalid("store", format!("must have 1 to {MAX_REASON_BYTES} bytes")));
    }
    if !(MIN_BACKUP_INTERVAL_NANOS..=MAX_DURATION_NANOS).contains(&settings.interval) {
        return Err(Rejection::invalid("interval", "must be between 1 second and ten years"));
    }
    if !(1..=MAX_BACKUPS_KEPT).contains(&settings.keep) {
        return Err(Rejection::invalid("keep", format!("must be between 1 and {MAX_BACKUPS_KEPT}")));
    }
    Ok(())
}
