//! Requesting and recording checkpoints.

use super::repairs::require_undamaged;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::state::{OfferEffect, Volume};
use crate::volume::{Checkpoint, CheckpointChange, CheckpointOffer, VolumeEvent, VolumeName};

const REPAIRED: &str =
    "its file system was damaged and has been repaired; files may be missing or in lost+found";

impl Draft {
    pub(super) fn request_checkpoint(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
    ) -> Result<Outcome, Rejection> {
        let volume = self.volume_named(name)?;
        self.require_store()?;
        // The head of an unpinned volume has all of its data.
        if let Some(agent) = volume.pinned_to() {
            if self.state().is_lost(agent) {
                return Err(Rejection::FailedPrecondition(format!(
                    "cannot checkpoint volume {name}: it is pinned to agent {agent}, which is lost; wait until the \
                     agent reconnects"
                )));
            }
            self.change_volume(cause, &volume, VolumeEvent::CheckpointRequested, "");
        }
        Ok(self.volume_outcome(&volume.id))
    }

    pub(super) fn record_offer(
        &mut self,
        cause: &mut Cause,
        offer: &CheckpointOffer,
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        let Some(volume) = self.state().volume(&offer.volume).cloned() else { return Outcome::Done };
        let OfferEffect { checkpoint, request, unpins, repairs } = volume.effect_of(offer);
        if checkpoint.is_some() || request.is_some() {
            // The agent's clock may be wrong. The data is from after the attach, the request and the parent.
            let earliest = [Some(offer.attachment), request, volume.head.as_ref().map(|head| head.time)];
            let earliest = earliest.into_iter().flatten().max().unwrap_or_default();
            let now = self.next_time();
            let checkpoint = checkpoint.map(|data| Checkpoint {
                time: self.state().timeline().cluster_time(data.time).max(earliest).min(now),
                vm_written: volume.vm_written,
                ..data
            });
            let event = VolumeEvent::Checkpointed { checkpoint, request: request.unwrap_or_default() };
            match (offer.is_final, request) {
                _ if offer.repaired => self.change_volume(cause, &volume, event, REPAIRED),
                (true, _) => self.change_volume(cause, &volume, event, "final"),
                (false, Some(_)) => self.change_volume(cause, &volume, event, "requested"),
                (false, None) => self.push_volume(cause, &volume.id, None, None, event, "periodic"),
            }
        }
        if repairs {
            let event = VolumeEvent::HeadChanged(CheckpointChange::Repaired(None));
            self.change_volume(cause, &volume, event, &format!("from the copy on agent {}", offer.agent));
        }
        if unpins {
            self.change_volume(cause, &volume, VolumeEvent::Unpinned, "");
            self.place_holder(&volume, context);
        }
        Outcome::Done
    }

    /// The data for a snapshot or fork. None: the volume is empty.
    pub(super) fn head_to_copy(&self, volume: &Volume) -> Result<Option<Checkpoint>, Rejection> {
        self.require_store()?;
        require_undamaged(&format!("volume {}", volume.name), volume.damage.as_ref())?;
        if volume.head.is_none() && volume.pin.as_ref().is_some_and(|pin| pin.used) {
            return Err(Rejection::FailedPrecondition(format!(
                "volume {} has no checkpoint yet; make one with `sandkeeper volume checkpoint {}`",
                volume.name,
                volume.name.short()
            )));
        }
        Ok(volume.head.clone())
    }
}
