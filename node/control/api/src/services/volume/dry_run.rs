//! Finds out whether a snapshot or fork would succeed, before any checkpoint is made for it.

use sandkeeper_statemachine::{
    Actor, Checkpoint, CheckpointOffer, Command, DecisionContext, Draft, Outcome, Rejection, Request, State,
    Timestamp, Volume, VolumeCommand, VolumeKind, VolumeName,
};
use uuid::Uuid;

use crate::services::scope::Scope;

/// The volumes that need a checkpoint, or a check of their last one, before this snapshot or fork. None do if it repeats an earlier request.
///
/// The request is decided on a draft that is then discarded, so that a rejected request causes no checkpoint.
pub(in crate::services) fn to_checkpoint(
    state: &State,
    request: &Request,
) -> Result<Vec<VolumeName>, Rejection> {
    let sources: Vec<&Volume> = match &request.command {
        Command::ForkSandbox { target, .. } => {
            let source = Scope::for_actor(&request.actor).find(state, &target.sandbox);
            let has_files = |volume: &&Volume| volume.name.kind != VolumeKind::Machine;
            source.map_or_default(|source| state.volumes_of(source).filter(has_files).collect())
        }
        Command::Volume(command) if let VolumeCommand::CreateSnapshot { volume, .. } = &**command => {
            state.volume_named(volume).into_iter().collect()
        }
        _ => Vec::new(),
    };
    let mut draft = Draft::new(state.clone(), state.last_time());
    for command in sources.iter().filter_map(|volume| first_checkpoint(volume)) {
        draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut DryRun)?;
    }
    Ok(match draft.decide(request, &mut DryRun)? {
        Outcome::Sandbox { duplicate: false, .. } | Outcome::VolumeSnapshot { existed: false, .. } => sources
            .iter()
            .filter(|volume| volume.pin.is_some() || volume.head.is_some())
            .map(|volume| volume.name.clone())
            .collect(),
        _ => Vec::new(),
    })
}

/// For a dry run: records a placeholder as the first checkpoint of a pinned volume, which cannot be copied without one.
fn first_checkpoint(volume: &Volume) -> Option<Command> {
    let pin = volume.pin.as_ref().filter(|_| volume.head.is_none())?;
    let placeholder = Checkpoint {
        name: "placeholder".to_owned(),
        digest: String::new(),
        vm_written: None,
        time: pin.attachment,
        size_bytes: volume.size_bytes,
        used_bytes: 0,
        uploaded_bytes: 0,
    };
    Some(Command::Volume(Box::new(VolumeCommand::Offer(CheckpointOffer {
        repaired: false,
        repair: None,
        agent: pin.agent.clone(),
        volume: volume.id,
        pin: pin.since,
        attachment: pin.attachment,
        parent: None,
        checkpoint: Some(placeholder),
        request: Timestamp(0),
        is_final: false,
    }))))
}

/// The context of a decision that is discarded.
pub(in crate::services) struct DryRun;

impl DecisionContext for DryRun {
    fn new_uuid(&mut self) -> Uuid {
        Uuid::new_v4()
    }
}
