//! The record of the cluster as a whole.

pub(super) mod backups;
pub(super) mod timeline;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::encoding::{digest_of, tags};
use crate::state::{Sandbox, State};
use crate::values::ids::{Digest, Revision, Timestamp};

/// The cluster's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Generated at creation, and again by a restore.
    pub id: Uuid,
    /// Gates new kinds of event.
    pub version: u32,
    /// When it was created.
    pub created: Timestamp,
    /// When it began to record usage, if that came with an upgrade.
    #[serde(with = "tags::MeteredSince")]
    pub metered_since: Option<Timestamp>,
    /// The cluster whose agents and sandboxes an operator has told this one to take over.
    pub predecessor: Option<Uuid>,
    /// Set if it was restored from a backup of another cluster.
    pub restored: Option<Restored>,
}

/// Where a restored cluster comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The cluster that the backup came from.
    pub from: Uuid,
    /// The last revision of the backup.
    pub revision: Revision,
    /// When it was restored.
    pub time: Timestamp,
    /// The time of the last event in the backup. None if the backup is from before version 11.
    #[serde(with = "tags::BackupTime")]
    pub backup_time: Option<Timestamp>,
    /// Whether an operator has confirmed that the agents have joined and that this state is correct.
    pub confirmed: bool,
}

impl Cluster {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("cluster", self))
    }
}

impl State {
    /// The restore, if it is not confirmed yet. Until then, the agents' sandboxes may differ from the backup. No
    /// unmanaged sandbox is terminated, and no sandbox from the backup is started or recovered.
    pub fn unconfirmed_restore(&self) -> Option<Restored> {
        self.cluster?.restored.filter(|restored| !restored.confirmed)
    }

    /// Whether a sandbox comes from a backup whose restore is not confirmed: it may run elsewhere.
    pub fn is_held_back(&self, sandbox: &Sandbox) -> bool {
        self.unconfirmed_restore().is_some_and(|restored| sandbox.created <= restored.time)
    }

    /// In a restored cluster, a time that is not later than the backup, and as close to it as the state can tell.
    pub fn backup_time(&self) -> Option<Timestamp> {
        let cluster = self.cluster?;
        let restored = cluster.restored?;
        restored.backup_time.or_else(|| {
            let sandboxes = self.sandboxes().map(|sandbox| sandbox.created);
            let volumes = self.volumes().map(|volume| volume.created);
            let checkpoints = self.references().filter(|found| !found.is_salvage);
            let times = sandboxes.chain(volumes).chain(checkpoints.map(|found| found.checkpoint.time));
            times.chain([cluster.created]).filter(|time| *time < restored.time).max()
        })
    }

    pub(crate) fn put_cluster(&mut self, cluster: Cluster) {
        if let Some(before) = self.cluster.replace(cluster) {
            self.sum.remove(|| before.digest());
        }
        self.sum.add(|| cluster.digest());
    }
}
