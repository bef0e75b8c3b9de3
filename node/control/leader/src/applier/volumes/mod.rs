//! What an agent should do about volumes, and what the leader should record of its inventory. Pure.

mod inventory;
mod repairs;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sandkeeper_control_wire::{checkpoint, volume_kind};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AgentId, Capabilities, CopyVerdict, LocalCopy, Sandbox, State, Volume, VolumeCommand, VolumeId,
    VolumeSnapshot,
};
use uuid::Uuid;

use self::inventory::ReportedCopy;

pub(super) use self::inventory::Inventory;

/// The most dependent checkpoints in one order and in one plan, which must fit into a message.
const DEPENDENTS_PER_COPY: usize = 8;
const MAX_DEPENDENTS: usize = 1_024;

/// An agent's plan, or what it says about some volumes.
#[derive(Debug, PartialEq)]
pub(super) struct Plan {
    /// All but the assignments and the orders.
    common: v1::VolumePlan,
    /// None of them is empty.
    parts: BTreeMap<VolumeId, Part>,
}

/// What a plan says about one volume.
#[derive(Debug, Default, PartialEq)]
struct Part {
    assignment: Option<v1::VolumeAssignment>,
    orders: Vec<v1::CopyOrder>,
}

impl Plan {
    pub(super) fn volume_count(&self) -> usize {
        self.parts.len()
    }

    /// The message for a plan of [`all_volumes`].
    pub(super) fn complete(&self) -> v1::VolumePlan {
        with_parts(self.common.clone(), self.parts.values())
    }

    /// Those of `volumes` about which `sent` says something else. `None` if the difference needs a complete plan.
    pub(super) fn changes_from(&self, sent: &Self, volumes: &BTreeSet<VolumeId>) -> Option<Vec<VolumeId>> {
        let changed = volumes.iter().copied().filter(|id| self.parts.get(id) != sent.parts.get(id));
        (self.common == sent.common).then(|| changed.collect())
    }

    /// The message that changes these volumes in the plan of `base_sequence`.
    pub(super) fn partial(&self, volumes: &[VolumeId], base_sequence: u64) -> v1::VolumePlan {
        let changed = Some(v1::ChangedVolumes { volume_ids: volumes.iter().map(Uuid::to_string).collect() });
        let empty = v1::VolumePlan { changed, base_sequence, ..v1::VolumePlan::default() };
        with_parts(empty, volumes.iter().filter_map(|id| self.parts.get(id)))
    }

    /// Takes over what `newer` says about these volumes.
    pub(super) fn update(&mut self, mut newer: Self, volumes: &[VolumeId]) {
        for id in volumes {
            self.parts.remove(id);
            self.parts.extend(newer.parts.remove_entry(id));
        }
    }
}

fn with_parts<'a>(mut plan: v1::VolumePlan, parts: impl Iterator<Item = &'a Part>) -> v1::VolumePlan {
    for part in parts {
        plan.assignments.extend(part.assignment.clone());
        plan.orders.extend_from_slice(&part.orders);
    }
    plan
}

/// The volumes that are pinned to an agent, or of which it has a copy.
pub(super) fn all_volumes(state: &State, agent: &AgentId, inventory: &Inventory) -> BTreeSet<VolumeId> {
    state.volumes_pinned_to(agent).map(|volume| volume.id).chain(inventory.volumes()).collect()
}

/// An agent's plan for these volumes, given its last inventory.
pub(super) fn plan(
    state: &State,
    agent: &AgentId,
    inventory: &Inventory,
    volumes: &BTreeSet<VolumeId>,
    checkpoint_interval: Duration,
) -> Plan {
    let features = state.agent(agent).map(|agent| &agent.spec.effective_capabilities().features);
    let has_vms = features.is_some_and(|features| features.contains(Capabilities::VIRTUAL_MACHINES));
    // An older agent would check the file system of a snapshot that a virtual machine has written.
    let is_usable =
        |pool: &v1::ReadyPool| has_vms || pool.checkpoint.as_ref().is_some_and(|data| !data.vm_written);
    let common = v1::VolumePlan {
        store_url: state.volume_store().unwrap_or_default().to_owned(),
        checkpoint_interval_millis: u64::try_from(checkpoint_interval.as_millis()).unwrap_or(u64::MAX),
        pools: state.ready_snapshots().filter_map(pool).filter(is_usable).collect(),
        repairs: repairs::orders(state, inventory),
        ..v1::VolumePlan::default()
    };
    let mut budget = MAX_DEPENDENTS;
    let parts = volumes.iter().map(|id| {
        let pinned = state.volume(id).filter(|volume| volume.pinned_to() == Some(agent));
        let orders =
            inventory.copies_of(*id).filter_map(|reported| order(state, agent, &reported.copy, &mut budget));
        (*id, Part { assignment: pinned.and_then(assignment), orders: orders.collect() })
    });
    Plan { common, parts: parts.filter(|(_, part)| *part != Part::default()).collect() }
}

fn assignment(volume: &Volume) -> Option<v1::VolumeAssignment> {
    let pin = volume.pin.as_ref()?;
    Some(v1::VolumeAssignment {
        volume_id: volume.id.to_string(),
        namespace: volume.name.namespace.to_string(),
        name: volume.name.short(),
        kind: volume_kind(volume.name.kind).into(),
        size_bytes: volume.size_bytes,
        pin: pin.since.0,
        copy_expected: pin.used,
        attachment: pin.attachment.0,
        detached: volume.attached.is_none(),
        head: volume.head.as_ref().map(checkpoint),
        next_sequence: volume.checkpoints + 1,
        checkpoint_request: volume.open_request().map_or(0, |request| request.0),
        vm_written: volume.vm_written.is_some(),
        repair_id: volume.damage.as_ref().map_or_default(|damage| damage.repair.to_string()),
    })
}

/// `None` for a snapshot without data, which has nothing to prepare.
fn pool(snapshot: &VolumeSnapshot) -> Option<v1::ReadyPool> {
    let checkpoint = Some(checkpoint(snapshot.checkpoint.as_ref()?));
    Some(v1::ReadyPool { snapshot_id: snapshot.id.to_string(), checkpoint, clones: snapshot.ready })
}

fn order(state: &State, agent: &AgentId, copy: &LocalCopy, budget: &mut usize) -> Option<v1::CopyOrder> {
    let action = action(state, agent, copy)?.into();
    let dependents: Vec<_> = dependents(state, copy).take(*budget).collect();
    *budget -= dependents.len();
    Some(v1::CopyOrder { copy_id: copy.id.to_string(), pin: copy.pin.0, action, dependents })
}

/// The checkpoint that a copy matches, if it has another name by now, and the newest snapshots of the copy's volume.
fn dependents<'a>(state: &'a State, copy: &'a LocalCopy) -> impl Iterator<Item = v1::Checkpoint> {
    let snapshots = state.snapshots_of(copy.volume).filter(|snapshot| snapshot.id != copy.id);
    let mut snapshots: Vec<_> = snapshots.filter_map(|snapshot| snapshot.checkpoint.as_ref()).collect();
    snapshots.sort_by_key(|checkpoint| Reverse(checkpoint.time));
    let all = state.stored_as(copy).map(|stored| stored.checkpoint).into_iter().chain(snapshots);
    all.filter(|checkpoint| copy.matches.as_ref() != Some(&checkpoint.name)).take(DEPENDENTS_PER_COPY).map(
        |checkpoint| v1::Checkpoint {
            name: checkpoint.name.clone(),
            digest: checkpoint.digest.clone(),
            ..v1::Checkpoint::default()
        },
    )
}

fn action(state: &State, agent: &AgentId, copy: &LocalCopy) -> Option<v1::CopyAction> {
    Some(match state.copy_verdict(agent, copy) {
        CopyVerdict::Keep | CopyVerdict::StartSalvage => return None,
        CopyVerdict::Cache => v1::CopyAction::Cache,
        CopyVerdict::Remove => v1::CopyAction::Remove,
        CopyVerdict::Upload => v1::CopyAction::Salvage,
    })
}

/// The commands that follow from an inventory and would change the state, each with the id of what it is about.
/// Only the copies of `volumes` are considered for salvage.
pub(super) fn proposals(
    state: &State,
    agent: &AgentId,
    inventory: &Inventory,
    volumes: &BTreeSet<VolumeId>,
) -> Vec<(Uuid, VolumeCommand)> {
    let reports = repairs::proposals(state, inventory);
    // Damage to a head is recorded before its successor, so that the history shows it and snapshots of it are repaired.
    let is_reported = |name: &String| {
        let mut commands = reports.iter().map(|(_, command)| command);
        commands.any(
            |command| matches!(command, VolumeCommand::ReportDamage { checkpoint, .. } if checkpoint == name),
        )
    };
    let accepted = inventory.offers.iter().filter(|offer| {
        state.volume(&offer.volume).is_some_and(|volume| volume.accepts(offer))
            && !offer.parent.iter().any(is_reported)
    });
    let offers = accepted.map(|offer| (offer.volume, VolumeCommand::Offer(offer.clone())));
    let salvages = volumes.iter().flat_map(|id| inventory.copies_of(*id)).filter_map(
        |ReportedCopy { copy, salvaged }| {
            let command = match state.copy_verdict(agent, copy) {
                CopyVerdict::StartSalvage => {
                    VolumeCommand::StartSalvage { agent: agent.clone(), copy: copy.clone() }
                }
                CopyVerdict::Upload => {
                    let checkpoint = salvaged.clone()?;
                    VolumeCommand::FinishSalvage { agent: agent.clone(), copy: copy.id, checkpoint }
                }
                CopyVerdict::Keep | CopyVerdict::Cache | CopyVerdict::Remove => return None,
            };
            Some((copy.id, command))
        },
    );
    let mut proposals: Vec<_> = offers.chain(salvages).collect();
    proposals.extend(reports);
    proposals
}

/// The volumes of a sandbox, for the command that creates its oldest unreleased generation.
pub(super) fn attached(state: &State, sandbox: &Sandbox) -> Vec<v1::AttachedVolume> {
    let mounts = sandbox.spec.template.mounts().iter();
    let attached = mounts.map(|mount| {
        let pin = state.volume(&mount.volume).and_then(|volume| volume.pin.as_ref());
        v1::AttachedVolume {
            volume_id: mount.volume.to_string(),
            attachment: pin.map_or(0, |pin| pin.attachment.0),
            kind: volume_kind(mount.kind).into(),
            path: mount.path.clone(),
            read_only: mount.read_only,
        }
    });
    attached.collect()
}
