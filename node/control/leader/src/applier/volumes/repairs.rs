//! The repairs that an agent is asked for, and what the leader should record of its reports.

use std::collections::{BTreeMap, HashMap, HashSet};

use sandkeeper_control_wire::{checkpoint, stored};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{REPAIRS_SINCE, Reference, State, VolumeCommand};
use uuid::Uuid;

use super::inventory::{Inventory, MAX_ORDERS, ReportedCopy, ReportedDamage};

/// The most copies in one order.
const MAX_SOURCES: usize = 4;
/// The most damaged references that one plan looks at, besides those of the agent's own copies.
const MAX_SCANNED: usize = 4_096;

/// The orders for the damaged checkpoints of which the agent may have data, or that it has reported.
pub(super) fn orders(state: &State, inventory: &Inventory) -> Vec<v1::RepairOrder> {
    if state.damaged_count() == 0 {
        return Vec::new();
    }
    // The copies by the volumes whose data they have had, and by the checkpoint that they match.
    let mut by_volume = HashMap::<Uuid, Vec<Uuid>>::new();
    let mut by_name = HashMap::new();
    for ReportedCopy { copy, .. } in inventory.copies.values() {
        let source = state.volume(&copy.volume).and_then(|volume| volume.snapshot.as_ref());
        for id in [copy.volume].into_iter().chain(source.map(|(snapshot, _)| *snapshot)) {
            by_volume.entry(id).or_default().push(copy.id);
        }
        by_name.extend(copy.matches.as_deref().map(|name| (name, copy.id)));
    }
    let reported: HashSet<_> = inventory.damage.iter().map(|damage| damage.checkpoint.as_str()).collect();
    let own = inventory.copies.values().filter_map(|reported| state.reference(&reported.copy.volume));
    let named = reported.iter().filter_map(|name| state.references_to(name).next());
    let mut orders = BTreeMap::new();
    for found in own.chain(state.damaged_references().take(MAX_SCANNED)).chain(named) {
        let Reference { id, volume, volume_name, checkpoint: data, .. } = found;
        let Some(damage) = found.damage.filter(|_| orders.len() < MAX_ORDERS) else { continue };
        let owner = stored(data).target().map(|target| target.owner);
        let related =
            [Some(id), Some(volume), owner].into_iter().flatten().filter_map(|id| by_volume.get(&id));
        let mut copy_ids = Vec::new();
        for copy in by_name.get(data.name.as_str()).into_iter().chain(related.flatten()).map(Uuid::to_string)
        {
            if copy_ids.len() < MAX_SOURCES && !copy_ids.contains(&copy) {
                copy_ids.push(copy);
            }
        }
        let is_ready = state.volume_snapshot(&id).is_some_and(|snapshot| snapshot.ready > 0);
        if !found.is_pinned && (!copy_ids.is_empty() || is_ready || reported.contains(data.name.as_str())) {
            orders.entry(&data.name).or_insert_with(|| v1::RepairOrder {
                repair_id: damage.repair.to_string(),
                checkpoint: Some(checkpoint(data)),
                volume_id: volume.to_string(),
                namespace: volume_name.namespace.to_string(),
                name: volume_name.short(),
                copy_ids,
            });
        }
    }
    orders.into_values().collect()
}

/// The reports of damage, repairs and faults that would change the state.
pub(super) fn proposals(state: &State, inventory: &Inventory) -> Vec<(Uuid, VolumeCommand)> {
    if state.cluster_version() < REPAIRS_SINCE {
        return Vec::new();
    }
    // A command changes a limited number of references. Its id is that of one which it has yet to change.
    let damage = inventory.damage.iter().filter_map(|ReportedDamage { checkpoint: name, reason }| {
        let id = state.unreported(name)?.id;
        Some((id, VolumeCommand::ReportDamage { checkpoint: name.clone(), reason: reason.clone() }))
    });
    let repairs = inventory.repairs.iter().filter_map(|repair| {
        let id = state.awaiting_repair(&repair.checkpoint, repair.id)?.id;
        let command = VolumeCommand::FinishRepair {
            checkpoint: repair.checkpoint.clone(),
            repair: repair.id,
            replacement: repair.replacement.clone(),
        };
        Some((id, command))
    });
    let faults = inventory.faults.iter().filter(|fault| state.is_affected_by(fault)).map(|fault| {
        // A stale copy is reported twice: to fail its sandbox, and then to break its pin.
        let is_attached = state.volume(&fault.volume).is_some_and(|volume| volume.attached.is_some());
        let id = if is_attached { Uuid::from_u128(!fault.volume.as_u128()) } else { fault.volume };
        (id, VolumeCommand::ReportFault(fault.clone()))
    });
    damage.chain(repairs).chain(faults).collect()
}
