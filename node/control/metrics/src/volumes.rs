//! The metrics of volumes and of the volume store.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use sandkeeper_statemachine::{
    CheckpointChange, EventKind, SnapshotEvent, State, Timestamp, VolumeEvent, VolumeKind,
};
use sandkeeper_vocabulary::nanos::SECOND;

use crate::labels::{Number, Numbers, set};

#[derive(Default)]
pub struct VolumeMetrics {
    checkpoints: Counter,
    pins_broken: Counter,
    pub gc_runs: Counter,
    pub gc_errors: Counter,
    pub gc_deleted_objects: Counter,
    pub gc_deleted_bytes: Counter,
    pub damage_found: Counter,
    pub verify_runs: Counter,
    pub verify_errors: Counter,
    pub store_bytes: Number,
    // These are computed at each scrape.
    volumes: Numbers,
    size_bytes: Numbers,
    pinned: Number,
    unsaved: Number,
    unsaved_seconds: Number,
    snapshots: Number,
    damaged: Number,
    transfers_failing: Number,
}

impl VolumeMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        for (name, help, counter) in [
            ("volume_checkpoints", "Checkpoints recorded", &self.checkpoints),
            ("volume_pins_broken", "Volumes unpinned without a final checkpoint", &self.pins_broken),
            ("volume_gc_runs", "Garbage collections in the volume store", &self.gc_runs),
            ("volume_gc_errors", "Garbage collections that failed", &self.gc_errors),
            ("volume_gc_deleted_objects", "Objects deleted from the volume store", &self.gc_deleted_objects),
            ("volume_gc_deleted_bytes", "Bytes deleted from the volume store", &self.gc_deleted_bytes),
            (
                "volume_damage_found",
                "Volumes and snapshots whose checkpoint was found damaged",
                &self.damage_found,
            ),
            ("volume_verify_runs", "Completed background checks of the volume store", &self.verify_runs),
            ("volume_verify_errors", "Background checks that could not be completed", &self.verify_errors),
        ] {
            to.register(name, help, counter.clone());
        }
        for (name, help, gauge) in [
            ("volume_store_bytes", "Size of the cluster's objects at the last collection", &self.store_bytes),
            ("volumes_pinned", "Volumes that are pinned to an agent", &self.pinned),
            ("volumes_unsaved", "Pinned volumes that are detached, or whose agent is lost", &self.unsaved),
            (
                "volume_unsaved_seconds",
                "Age of the oldest checkpoint of an unsaved volume",
                &self.unsaved_seconds,
            ),
            ("volume_snapshots", "Volume snapshots in the state", &self.snapshots),
            ("volumes_damaged", "Volumes and snapshots whose checkpoint is damaged", &self.damaged),
            ("volume_transfers_failing", "Transfers whose last attempt failed", &self.transfers_failing),
        ] {
            to.register(name, help, gauge.clone());
        }
        to.register("volumes", "Volumes in the state, by kind", self.volumes.clone());
        to.register("volume_size_bytes", "Total size of the volumes, by kind", self.size_bytes.clone());
    }

    /// Counts an applied event.
    pub fn count(&self, event: &EventKind) {
        let counter = match event {
            EventKind::Volume(event) => match **event {
                VolumeEvent::Checkpointed { checkpoint: Some(_), .. } => &self.checkpoints,
                VolumeEvent::PinBroken { .. } => &self.pins_broken,
                VolumeEvent::HeadChanged(CheckpointChange::Damaged(_)) => &self.damage_found,
                _ => return,
            },
            EventKind::VolumeSnapshot(event) => match **event {
                SnapshotEvent::CheckpointChanged(CheckpointChange::Damaged(_)) => &self.damage_found,
                _ => return,
            },
            _ => return,
        };
        counter.inc();
    }

    pub(crate) fn compute(&self, state: &State, now: Timestamp, failing_transfers: usize) {
        for (kind, label) in [
            (VolumeKind::Named, "named"),
            (VolumeKind::Home, "home"),
            (VolumeKind::Disk, "disk"),
            (VolumeKind::Machine, "machine"),
        ] {
            let (count, bytes) = state.volumes_of_kind(kind);
            set(&self.volumes, "kind", label, count);
            set(&self.size_bytes, "kind", label, bytes);
        }
        let (unsaved, oldest) = state.unsaved_volumes();
        let oldest = oldest.unwrap_or(now).min(now);
        self.pinned.set(state.pinned_volume_count() as u64);
        self.unsaved.set(unsaved as u64);
        self.unsaved_seconds.set((now.0.saturating_sub(oldest.0) / SECOND).unsigned_abs());
        self.snapshots.set(state.volume_snapshot_count() as u64);
        self.damaged.set(state.damaged_count() as u64);
        self.transfers_failing.set(failing_transfers as u64);
    }
}

#[cfg(test)]
mod tests {
    use test_lives::world::World;

    use super::*;

    #[test]
    fn a_volume_is_unsaved_from_its_detach_until_its_final_checkpoint() {
        let mut world = World::with_volumes();
        let (id, home) = world.run_with_home("web");
        world.checkpoint(&home, false);
        let later = world.state.last_time().plus(90 * SECOND);
        let gauges = |world: &World| {
            let metrics = VolumeMetrics::default();
            metrics.compute(&world.state, later, 0);
            [metrics.pinned, metrics.unsaved, metrics.unsaved_seconds].map(|gauge| gauge.get())
        };
        assert_eq!(gauges(&world), [1, 0, 0]);
        world.stop(&id);
        assert_eq!(gauges(&world), [1, 1, 90]);
        world.checkpoint(&home, true);
        assert_eq!(gauges(&world), [0, 0, 0]);
        assert_eq!(world.state.volumes_of_kind(VolumeKind::Home), (1, world.volume(&home).size_bytes));
        assert_eq!(world.state.volumes_of_kind(VolumeKind::Disk), (0, 0));
        world.terminate(&id);
        assert_eq!(world.state.volumes_of_kind(VolumeKind::Home), (0, 0));
    }
}
