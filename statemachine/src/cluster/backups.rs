//! The cluster's schedule of backups, and their results.

use serde::{Deserialize, Serialize};

use crate::encoding::digest_of;
use crate::values::ids::{Digest, Timestamp};

/// Where and how often the leader stores backups, unless it has settings of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupSettings {
    /// The URL of the store. It has no credentials.
    pub store: String,
    /// The time between backups, in nanoseconds.
    pub interval: i64,
    /// How many are kept.
    pub keep: u32,
}

impl BackupSettings {
    /// `interval` is in nanoseconds.
    pub fn new(store: String, interval: i64, keep: u32) -> Self {
        Self { store, interval, keep }
    }
}

/// A scheduled backup that is complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredBackup {
    /// When it began.
    pub time: Timestamp,
    /// The node whose own disk has it. None: it is in a bucket or on a network file system.
    pub local_to: Option<String>,
}

impl StoredBackup {
    /// A backup that began at `time`.
    pub fn new(time: Timestamp, local_to: Option<String>) -> Self {
        Self { time, local_to }
    }
}

/// What the cluster knows about its scheduled backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Backups {
    /// None: the cluster has no schedule.
    pub settings: Option<BackupSettings>,
    /// The fingerprint of the cluster's root certificate, by which a restore recognizes the right keys.
    pub root: Option<String>,
    /// The newest backup.
    pub last: Option<StoredBackup>,
    /// Why the latest attempt failed.
    pub failure: Option<String>,
}

/// A change of [`Backups`], as a command and as its event. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BackupChange {
    /// From an admin: the new schedule. None turns it off.
    Scheduled(Option<BackupSettings>),
    /// From the leader, before a backup: see [`Backups::root`].
    Root(String),
    /// From the leader: the store has this backup, and works.
    Stored(StoredBackup),
    /// From the leader: an attempt has failed for this reason.
    Failed(String),
}

impl Backups {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("backups", self))
    }

    /// The record after a change.
    pub(crate) fn after(mut self, change: &BackupChange) -> Self {
        match change {
            BackupChange::Scheduled(settings) => {
                let old_store = self.settings.as_ref().map(|old| &old.store);
                if settings.as_ref().map(|new| &new.store) != old_store {
                    self.last = None;
                    self.failure = None;
                }
                self.settings.clone_from(settings);
            }
            BackupChange::Root(fingerprint) => self.root = Some(fingerprint.clone()),
            BackupChange::Stored(backup) => {
                // A new leader's local directory may have only older ones.
                if self.last.as_ref().is_none_or(|last| last.time < backup.time) {
                    self.last = Some(backup.clone());
                }
                self.failure = None;
            }
            BackupChange::Failed(reason) => self.failure = Some(reason.clone()),
        }
        self
    }
}
