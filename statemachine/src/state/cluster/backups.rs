//! The record of scheduled backups. It exists only once it has been changed, so older states keep their digests.

use std::sync::Arc;

use crate::cluster::backups::{BackupSettings, Backups};
use crate::state::State;

impl State {
    /// The schedule of backups, and their results.
    pub fn backups(&self) -> Backups {
        self.backups.as_deref().cloned().unwrap_or_default()
    }

    /// The schedule that applies now. A restored cluster resumes it at the confirmation.
    pub fn active_backup_settings(&self) -> Option<&BackupSettings> {
        self.backups.as_ref()?.settings.as_ref().filter(|_| self.unconfirmed_restore().is_none())
    }

    pub(crate) fn put_backups(&mut self, backups: Backups) {
        self.sum.add(|| backups.digest());
        if let Some(old) = self.backups.replace(Arc::new(backups)) {
            self.sum.remove(|| old.digest());
        }
    }

    /// A restored cluster has no backups of its own yet.
    pub(crate) fn forget_backup_results(&mut self) {
        if self.backups.is_some() {
            self.put_backups(Backups { last: None, failure: None, ..self.backups() });
        }
    }
}
