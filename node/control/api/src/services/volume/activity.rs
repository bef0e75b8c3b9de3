//! Adds to volumes, snapshots and explanations what agents have reported to this node in their heartbeats.

use std::sync::Arc;

use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_leader::sessions::VolumeActivity;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Phase, Reach, Sandbox, State, Volume, VolumeSnapshot};

use crate::services::Api;
use crate::services::convert::volume as convert;

const MIB: u64 = 1 << 20;

impl Api {
    /// What the agent to which a volume is pinned reports about it.
    pub(in crate::services) fn activity_of(&self, volume: &Volume) -> VolumeActivity {
        let reported =
            volume.pinned_to().and_then(|agent| self.parts().sessions.volume_activity(agent, volume.id));
        reported.unwrap_or_default()
    }

    pub(in crate::services) fn describe_volume(
        &self,
        volume: &Volume,
        state: &State,
        reach: &Reach,
    ) -> v1::Volume {
        let mut wire = convert::volume(volume, state);
        // Anybody may mount a volume that has no owner.
        let holder = volume.holder.as_ref().and_then(|id| state.sandbox(id));
        if !reach.includes(holder.and_then(Sandbox::owner)) {
            wire.holder.clear();
            wire.holder_id.clear();
        }
        let activity = self.activity_of(volume);
        let used_bytes = activity.used_bytes.unwrap_or(wire.used_bytes).min(wire.size_bytes);
        v1::Volume { used_bytes, transfer: activity.transfer, ..wire }
    }

    pub(in crate::services) fn describe_snapshot(&self, snapshot: &VolumeSnapshot) -> v1::VolumeSnapshot {
        let mut wire = convert::snapshot(snapshot);
        let sessions = &self.parts().sessions;
        let inherited_from =
            |view: &Arc<View>| convert::inherited_from(snapshot.checkpoint.as_ref(), &view.state);
        wire.inherited_from = self.parts().raft.replica().look(inherited_from);
        if snapshot.is_uploading() {
            let uploader = snapshot.origin.agent.as_ref();
            wire.transfer = uploader.and_then(|agent| sessions.volume_activity(agent, snapshot.id)?.transfer);
        } else if snapshot.ready > 0 && snapshot.checkpoint.is_some() {
            for session in sessions.all().iter().filter(|session| session.supports_volumes()) {
                let activity = session.volumes.get(snapshot.id).unwrap_or_default();
                wire.wanted_clones += snapshot.ready;
                wire.prepared_clones += activity.prepared_clones.min(snapshot.ready);
                // Show one agent's download, and prefer one that fails.
                let transfers = wire.transfer.take().into_iter().chain(activity.transfer);
                wire.transfer = transfers.min_by_key(|transfer| transfer.error.is_empty());
            }
        }
        wire
    }

    /// A sentence for each upload that keeps a sandbox's volumes pinned. The agent itself reports what a start waits for.
    pub(in crate::services) fn awaited_transfers(&self, state: &State, sandbox: &Sandbox) -> Vec<String> {
        if !matches!(sandbox.status.phase, Phase::Pending | Phase::Stopped) {
            return Vec::new();
        }
        let sentence = |volume: &Volume| {
            let transfer = self.activity_of(volume).transfer?;
            Some(format!(" Volume {}: {}.", volume.name.short(), describe_transfer(&transfer)))
        };
        state.volumes_of(sandbox).filter_map(sentence).collect()
    }
}

/// The progress or error of a transfer, as part of a sentence.
pub(in crate::services) fn describe_transfer(transfer: &v1::Transfer) -> String {
    let what = if transfer.direction() == v1::TransferDirection::Download { "download" } else { "upload" };
    if transfer.error.is_empty() {
        format!(
            "the {what} is at {} of {} MiB",
            transfer.done_bytes / MIB,
            transfer.total_bytes.div_ceil(MIB)
        )
    } else {
        format!("the {what} has failed and is being retried ({})", transfer.error)
    }
}
