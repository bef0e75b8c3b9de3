//! What an agent reports about its volumes in heartbeats. Every node receives it, and it is never replicated.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use sandkeeper_proto::legacy_reasons::is_store_unavailable;
use sandkeeper_proto::v1;
use uuid::Uuid;

/// The most activities that are kept for one agent. It covers all of its volumes, pools and salvage uploads.
const MAX_ACTIVITIES: usize = 4_096;
/// The most bytes that are kept of an error.
const MAX_ERROR_BYTES: usize = 512;

/// The newest report of one agent.
#[derive(Debug, Default)]
pub struct VolumeActivities {
    by_id: Mutex<HashMap<Uuid, VolumeActivity>>,
    store_error: Mutex<Option<String>>,
    failing: AtomicUsize,
}

/// The status of a volume, a ready pool or a salvage upload on one agent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeActivity {
    pub used_bytes: Option<u64>,
    pub transfer: Option<v1::Transfer>,
    pub prepared_clones: u32,
}

impl VolumeActivities {
    /// Replaces the report. Activities without a valid id are dropped.
    pub fn replace(&self, status: v1::VolumeStatus) {
        let bounded = |error: &str| error[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_owned();
        *self.store_error.lock() = status.store_error.as_deref().map(bounded);
        let activities = status.activities.into_iter().take(MAX_ACTIVITIES).filter_map(|activity| {
            let v1::VolumeActivity { id, used_bytes, transfer, prepared_clones } = activity;
            let transfer =
                transfer.map(|transfer| v1::Transfer { error: bounded(&transfer.error), ..transfer });
            Some((Uuid::try_parse(&id).ok()?, VolumeActivity { used_bytes, transfer, prepared_clones }))
        });
        let activities: HashMap<_, _> = activities.collect();
        let transfers = activities.values().filter_map(|activity| activity.transfer.as_ref());
        self.failing
            .store(transfers.filter(|transfer| !transfer.error.is_empty()).count(), Ordering::Relaxed);
        *self.by_id.lock() = activities;
    }

    /// The status of the volume or snapshot with this id.
    pub fn get(&self, id: Uuid) -> Option<VolumeActivity> {
        self.by_id.lock().get(&id).cloned()
    }

    /// Why the agent's last check of the store has failed. Empty if it has succeeded, and `None` if there was none.
    pub fn store_error(&self) -> Option<String> {
        self.store_error.lock().clone()
    }

    /// The snapshots of which the agent has prepared clones.
    pub fn prepared(&self) -> Vec<Uuid> {
        self.by_id
            .lock()
            .iter()
            .filter(|(_, activity)| activity.prepared_clones > 0)
            .map(|(id, _)| *id)
            .collect()
    }

    /// The error of an upload that has found the store unavailable. Other errors, such as a freeze that takes too
    /// long, need not affect a final checkpoint.
    pub fn store_outage(&self) -> Option<String> {
        let activities = self.by_id.lock();
        let transfers = activities.values().filter_map(|activity| activity.transfer.as_ref());
        let uploads = transfers.filter(|transfer| transfer.direction() == v1::TransferDirection::Upload);
        uploads.filter(|upload| is_store_unavailable(upload)).map(|upload| &upload.error).min().cloned()
    }

    /// How many transfers have failed in their last attempt.
    pub(crate) fn failing(&self) -> usize {
        self.failing.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_bounded_and_replaces_the_previous_one() {
        let transfer = v1::Transfer { error: "ü".repeat(MAX_ERROR_BYTES), ..v1::Transfer::default() };
        let activity = |number| v1::VolumeActivity {
            id: Uuid::from_u128(number).to_string(),
            transfer: Some(transfer.clone()),
            ..v1::VolumeActivity::default()
        };
        let activities = VolumeActivities::default();
        activities
            .replace(v1::VolumeStatus { activities: (0..5_000).map(activity).collect(), store_error: None });
        assert_eq!(activities.by_id.lock().len(), MAX_ACTIVITIES);
        assert_eq!(activities.get(Uuid::nil()).unwrap().transfer.unwrap().error.len(), MAX_ERROR_BYTES);
        let nameless = v1::VolumeActivity { id: "data".into(), ..activity(0) };
        activities.replace(v1::VolumeStatus { activities: vec![nameless], store_error: None });
        assert!(activities.by_id.lock().is_empty());
    }
}
