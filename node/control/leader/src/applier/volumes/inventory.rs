//! Decodes an agent's volume inventory, which is untrusted input.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_PINNED_VOLUMES, MAX_VOLUME_BYTES};
use sandkeeper_statemachine::{
    AgentId, Checkpoint, CheckpointOffer, CopyFault, FaultKind, LocalCopy, State, Timestamp, VolumeId,
    VolumeName,
};
use sandkeeper_store::{CheckpointRef, Target};
use uuid::Uuid;

use sandkeeper_control_wire::in_field;

/// The most copies of one agent that the leader considers. The agent keeps the others, because they get no order.
pub(super) const MAX_COPIES: usize = 4_096;
/// The most bytes in the name of a checkpoint that a copy matches.
const MAX_NAME_BYTES: usize = 256;
/// The most bytes that are kept of the reason in a report of damage.
const MAX_REASON_BYTES: usize = 512;
/// The most repairs that one plan orders, and the most reports about damage that one inventory has.
pub(super) const MAX_ORDERS: usize = 128;
/// The length of a BLAKE3 digest in hex.
const DIGEST_CHARS: usize = 64;

/// A copy of a volume on the agent.
#[derive(Debug)]
pub(in crate::applier) struct ReportedCopy {
    pub copy: LocalCopy,
    /// Its salvage upload, if that is complete.
    pub salvaged: Option<Checkpoint>,
}

/// A checkpoint that the agent has found damaged.
#[derive(Debug)]
pub(in crate::applier) struct ReportedDamage {
    pub checkpoint: String,
    pub reason: String,
}

/// A checkpoint that the agent has repaired.
#[derive(Debug)]
pub(in crate::applier) struct ReportedRepair {
    pub checkpoint: String,
    /// The id of the repair.
    pub id: Uuid,
    pub replacement: Option<Checkpoint>,
}

/// The valid part of an agent's inventory.
#[derive(Debug, Default)]
pub(in crate::applier) struct Inventory {
    /// By the ids of the volume and of the copy.
    pub copies: BTreeMap<(VolumeId, Uuid), ReportedCopy>,
    /// In a partial inventory, the volumes whose copies it replaces.
    pub changed: Option<BTreeSet<VolumeId>>,
    pub offers: Vec<CheckpointOffer>,
    pub faults: Vec<CopyFault>,
    pub damage: Vec<ReportedDamage>,
    pub repairs: Vec<ReportedRepair>,
    /// What is wrong with the first item that was left out.
    pub problem: Option<String>,
}

impl Inventory {
    /// Leaves out invalid items, so that one of them does not block the agent's other volumes.
    pub(in crate::applier) fn decode(wire: v1::VolumeInventory, agent: &AgentId, state: &State) -> Self {
        let cluster = state.cluster().map_or_default(|cluster| cluster.id);
        let mut inventory = Self::default();
        if wire.copies.len() > MAX_COPIES || wire.offers.len() > MAX_PINNED_VOLUMES {
            inventory.problem =
                Some(format!("it has more than {MAX_COPIES} copies or {MAX_PINNED_VOLUMES} offers"));
        }
        for wire in wire.copies.into_iter().take(MAX_COPIES) {
            match copy(wire, cluster) {
                Ok(reported) => {
                    inventory.copies.insert((reported.copy.volume, reported.copy.id), reported);
                }
                Err(problem) => inventory.note_problem(problem),
            }
        }
        for wire in wire.offers.into_iter().take(MAX_PINNED_VOLUMES) {
            match offer(wire, agent, cluster, state) {
                Ok(offer) => inventory.offers.extend(offer),
                Err(problem) => inventory.note_problem(problem),
            }
        }
        for wire in wire.faults.iter().take(MAX_PINNED_VOLUMES) {
            match fault(wire, agent) {
                Ok(fault) => inventory.faults.push(fault),
                Err(problem) => inventory.note_problem(problem),
            }
        }
        for wire in wire.repairs.into_iter().take(MAX_ORDERS) {
            match repair(wire, cluster) {
                Ok(repair) => inventory.repairs.push(repair),
                Err(problem) => inventory.note_problem(problem),
            }
        }
        let damage =
            wire.damage.into_iter().take(MAX_ORDERS).filter(|wire| wire.checkpoint.len() <= MAX_NAME_BYTES);
        let reason = |text: String| text[..text.floor_char_boundary(MAX_REASON_BYTES)].to_owned();
        inventory.damage = damage
            .map(|wire| ReportedDamage { checkpoint: wire.checkpoint, reason: reason(wire.reason) })
            .collect();
        inventory.changed = wire.changed.map(|changed| {
            changed.volume_ids.iter().take(MAX_COPIES).filter_map(|id| Uuid::try_parse(id).ok()).collect()
        });
        inventory
    }

    /// Keeps only the first problem.
    fn note_problem(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    /// Takes over the next inventory of the agent. Returns the volumes that it names, if it is partial.
    pub(in crate::applier) fn update(&mut self, next: Self) -> Option<BTreeSet<VolumeId>> {
        let mut copies = std::mem::replace(self, next).copies;
        let changed = self.changed.take()?;
        for volume in &changed {
            copies.extract_if((*volume, Uuid::nil())..=(*volume, Uuid::max()), |_, _| true).for_each(drop);
        }
        let named =
            std::mem::take(&mut self.copies).into_iter().filter(|((volume, _), _)| changed.contains(volume));
        copies.extend(named.take(MAX_COPIES - copies.len()));
        self.copies = copies;
        Some(changed)
    }

    pub(in crate::applier) fn copies_of(&self, volume: VolumeId) -> impl Iterator<Item = &ReportedCopy> {
        self.copies.range((volume, Uuid::nil())..=(volume, Uuid::max())).map(|(_, copy)| copy)
    }

    /// The volumes of which the agent has a copy.
    pub(in crate::applier) fn volumes(&self) -> BTreeSet<VolumeId> {
        self.copies.keys().map(|(volume, _)| *volume).collect()
    }
}

fn fault(wire: &v1::CopyFault, agent: &AgentId) -> Result<CopyFault, String> {
    Ok(CopyFault {
        agent: agent.clone(),
        volume: uuid("fault.volume_id", &wire.volume_id)?,
        pin: Timestamp(wire.pin),
        attachment: Timestamp(wire.attachment),
        kind: match wire.kind() {
            v1::CopyFaultKind::Stale => FaultKind::Stale,
            v1::CopyFaultKind::Failed => FaultKind::Failed,
            v1::CopyFaultKind::Unspecified => return Err(format!("fault.kind {} is unknown", wire.kind)),
        },
    })
}

fn repair(wire: v1::RepairOffer, cluster: Uuid) -> Result<ReportedRepair, String> {
    let id = uuid("repair.repair_id", &wire.repair_id)?;
    let name = optional_name("repair.checkpoint", wire.checkpoint)?.unwrap_or_default();
    let target = Target { cluster, owner: id, sequence: 1 };
    let replacement = wire.replacement.map(|replacement| checkpoint(replacement, target, MAX_VOLUME_BYTES));
    Ok(ReportedRepair { checkpoint: name, id, replacement: replacement.transpose()? })
}

fn copy(wire: v1::VolumeCopy, cluster: Uuid) -> Result<ReportedCopy, String> {
    let id = uuid("copy.copy_id", &wire.copy_id)?;
    let namespace = in_field("copy.namespace", wire.namespace.parse())?;
    let copy = LocalCopy {
        id,
        volume: uuid("copy.volume_id", &wire.volume_id)?,
        name: in_field("copy.name", VolumeName::parse(namespace, &wire.name))?,
        cluster: uuid("copy.cluster_id", &wire.cluster_id)?,
        pin: Timestamp(wire.pin),
        size_bytes: wire.size_bytes,
        matches: optional_name("copy.matches", wire.matches)?,
        mounted: wire.mounted,
    };
    let target = Target { cluster, owner: id, sequence: 1 };
    let marked =
        |data: v1::Checkpoint| v1::Checkpoint { vm_written: data.vm_written || wire.vm_written, ..data };
    let salvaged = wire.salvaged.map(|salvaged| checkpoint(marked(salvaged), target, MAX_VOLUME_BYTES));
    Ok(ReportedCopy { copy, salvaged: salvaged.transpose()? })
}

/// `None` if the offer is obsolete, which is not an error.
fn offer(
    wire: v1::CheckpointOffer,
    agent: &AgentId,
    cluster: Uuid,
    state: &State,
) -> Result<Option<CheckpointOffer>, String> {
    let id = uuid("offer.volume_id", &wire.volume_id)?;
    let parent = optional_name("offer.parent", wire.parent)?;
    let Some(volume) = state.volume(&id) else { return Ok(None) };
    let head = volume.head.as_ref();
    let checkpoint = match wire.checkpoint {
        None => None,
        // The checkpoint is recorded, but the offer may still fulfil a request or end the pin.
        Some(offered) if head.is_some_and(|head| head.name == offered.name) => head.cloned(),
        Some(_) if head.map(|head| &head.name) != parent.as_ref() => return Ok(None),
        // Garbage collection protects only uploads with an open sequence.
        Some(offered) => {
            let target = Target { cluster, owner: id, sequence: volume.checkpoints + 1 };
            Some(checkpoint(offered, target, volume.size_bytes)?)
        }
    };
    Ok(Some(CheckpointOffer {
        agent: agent.clone(),
        volume: id,
        pin: Timestamp(wire.pin),
        attachment: Timestamp(wire.attachment),
        parent,
        checkpoint,
        request: Timestamp(wire.checkpoint_request),
        is_final: wire.is_final,
        repaired: wire.repaired,
        // An id that the volume does not have is dropped, because the cluster's version may lack the field.
        repair: volume
            .damage
            .as_ref()
            .map(|damage| damage.repair)
            .filter(|id| id.to_string() == wire.repair_id),
    }))
}

/// Accepts only a checkpoint that was written to `target`, so that an agent cannot attach the data of another volume.
fn checkpoint(wire: v1::Checkpoint, target: Target, max_size: u64) -> Result<Checkpoint, String> {
    let v1::Checkpoint { name, digest, time, size_bytes, used_bytes, uploaded_bytes, vm_written } = wire;
    let reference = CheckpointRef { name, digest };
    let Target { owner, sequence, .. } = target;
    if reference.target() != Some(target) {
        return Err(format!("a checkpoint of {owner} is not named as its upload {sequence} in this cluster"));
    }
    let CheckpointRef { name, digest } = reference;
    if digest.len() != DIGEST_CHARS || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(format!("checkpoint {name} has an invalid digest"));
    }
    if size_bytes > max_size {
        return Err(format!("checkpoint {name} has {size_bytes} bytes, but at most {max_size} are allowed"));
    }
    let used_bytes = used_bytes.min(size_bytes);
    Ok(Checkpoint {
        name,
        digest,
        vm_written: vm_written.then_some(()),
        time: Timestamp(time),
        size_bytes,
        used_bytes,
        uploaded_bytes,
    })
}

fn uuid(field: &str, text: &str) -> Result<Uuid, String> {
    Uuid::try_parse(text).map_err(|_| format!("{field} is not a UUID"))
}

fn optional_name(field: &str, name: String) -> Result<Option<String>, String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("{field} has more than {MAX_NAME_BYTES} bytes"));
    }
    Ok(Some(name).filter(|name| !name.is_empty()))
}
