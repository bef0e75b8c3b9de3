//! Recording damage to checkpoints, and putting other checkpoints with the same data in their place.

use uuid::Uuid;

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::MAX_TEXT_BYTES;
use crate::rejection::Rejection;
use crate::state::Reference;
use crate::volume::{Checkpoint, CheckpointChange, Damage, SnapshotEvent, VolumeEvent, checkpoint_key};

/// The most references that one command changes, so that its events fit into an entry. The command is then repeated.
const MAX_CHANGES: usize = 64;

/// Fails if the checkpoint of `what` cannot be restored.
pub(super) fn require_undamaged(what: &str, damage: Option<&Damage>) -> Result<(), Rejection> {
    damage.map_or(Ok(()), |damage| {
        Err(Rejection::FailedPrecondition(format!(
            "the checkpoint of {what} is damaged: {}; an agent that has the data repairs it, so try again, or ask an \
             operator to run `sandkeeper volume verify --repair`",
            damage.reason
        )))
    })
}

impl Draft {
    pub(super) fn report_damage(
        &mut self,
        cause: &mut Cause,
        checkpoint: &str,
        reason: &str,
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        if self.state().unreported(checkpoint).is_none() {
            return Outcome::Done;
        }
        let known = self.state().references_to(checkpoint).find_map(|found| found.damage.cloned());
        let damage = known.unwrap_or_else(|| Damage {
            repair: context.new_uuid(),
            reason: reason[..reason.floor_char_boundary(MAX_TEXT_BYTES)].to_owned(),
        });
        self.change_references(cause, checkpoint, &damage.reason, |found| {
            found.damage.is_none().then(|| CheckpointChange::Damaged(damage.clone()))
        });
        Outcome::Done
    }

    pub(super) fn finish_repair(
        &mut self,
        cause: &mut Cause,
        checkpoint: &str,
        repair: Uuid,
        replacement: Option<&Checkpoint>,
    ) -> Outcome {
        let is_ours = |found: &Reference| found.damage.is_some_and(|damage| damage.repair == repair);
        let Some(new) = replacement else {
            self.change_references(cause, checkpoint, "all of its objects are whole", |found| {
                is_ours(found).then_some(CheckpointChange::Repaired(None))
            });
            return Outcome::Done;
        };
        if new.is_bounded() && self.state().awaiting_repair(checkpoint, repair).is_some() {
            self.change_references(
                cause,
                checkpoint,
                "an agent has uploaded the damaged data again",
                |found| {
                    let Checkpoint { name, digest, uploaded_bytes, .. } = new.clone();
                    let new = Checkpoint { name, digest, uploaded_bytes, ..found.checkpoint.clone() };
                    (!found.is_pinned).then_some(CheckpointChange::Repaired(Some(new)))
                },
            );
        }
        Outcome::Done
    }

    pub(super) fn adopt_checkpoint(
        &mut self,
        cause: &mut Cause,
        checkpoint: &str,
        copy: &str,
    ) -> Result<Outcome, Rejection> {
        if checkpoint == copy
            || checkpoint.len() != copy.len()
            || checkpoint_key(checkpoint) != checkpoint_key(copy)
        {
            return Err(Rejection::invalid("copy", "must name the same checkpoint in another cluster"));
        }
        // The digest stays, so the agent of a pinned volume still knows that its copy descends from the head.
        self.change_references(
            cause,
            checkpoint,
            "copied from the cluster that this one was restored from",
            |found| {
                Some(CheckpointChange::Replaced(Checkpoint {
                    name: copy.to_owned(),
                    ..found.checkpoint.clone()
                }))
            },
        );
        Ok(Outcome::Done)
    }

    /// Applies `change` to the references to a checkpoint. Those without damage go first, so that a repair stays open
    /// until it has reached all of them.
    fn change_references(
        &mut self,
        cause: &mut Cause,
        checkpoint: &str,
        reason: &str,
        change: impl Fn(&Reference) -> Option<CheckpointChange>,
    ) {
        let with_damage = |wanted: bool| {
            let all = self.state().references_to(checkpoint);
            all.filter(move |found| found.checkpoint.name == checkpoint && found.damage.is_some() == wanted)
        };
        let changes = with_damage(false).chain(with_damage(true));
        let changes = changes.filter_map(|found| Some((found.id, found.snapshot.cloned(), change(&found)?)));
        for (id, snapshot, change) in changes.take(MAX_CHANGES).collect::<Vec<_>>() {
            if let Some(name) = snapshot {
                self.push_snapshot(
                    cause,
                    id,
                    &name,
                    None,
                    SnapshotEvent::CheckpointChanged(change),
                    reason.to_owned(),
                );
            } else if let Some(volume) = self.state().volume(&id).cloned() {
                self.change_volume(cause, &volume, VolumeEvent::HeadChanged(change), reason);
            }
        }
    }
}
