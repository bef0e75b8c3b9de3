//! Decodes an agent's volume inventory, which is untrusted input.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_PINNED_VOLUMES, MAX_VOLUME_BYTES};
use sandkeeper_statemachine::{
    AgentId, Checkpoint, CheckpointOffer, LocalCopy, State, Timestamp, VolumeName,
};
use sandkeeper_store::{CheckpointRef, Target};
use uuid::Uuid;

use crate::wire::named;

/// The most copies of one agent that the leader considers. The agent keeps the others, because they get no order.
pub(super) const MAX_COPIES: usize = 4_096;
/// The most bytes in the name of a checkpoint that a copy matches.
const MAX_NAME_BYTES: usize = 256;
/// The length of a BLAKE3 digest in hex.
const DIGEST_CHARS: usize = 64;

/// The valid part of an agent's inventory.
#[derive(Debug, Default)]
pub(in crate::applier) struct Inventory {
    /// Each copy, with its salvage upload if that is complete.
    pub copies: Vec<(LocalCopy, Option<Checkpoint>)>,
    pub offers: Vec<CheckpointOffer>,
    /// What is wrong with the first item that was left out.
    pub problem: Option<String>,
}

impl Inventory {
    /// Leaves out invalid items, so that one of them does not block the agent's other volumes.
    pub(in crate::applier) fn decode(wire: v1::VolumeInventory, agent: &AgentId, state: &State) -> Self {
        let cluster = state.cluster().map(|cluster| cluster.id).unwrap_or_default();
        let mut inventory = Self::default();
        if wire.copies.len() > MAX_COPIES || wire.offers.len() > MAX_PINNED_VOLUMES {
            inventory.problem =
                Some(format!("it has more than {MAX_COPIES} copies or {MAX_PINNED_VOLUMES} offers"));
        }
        for wire in wire.copies.into_iter().take(MAX_COPIES) {
            match copy(wire, cluster) {
                Ok(copy) => inventory.copies.push(copy),
                Err(problem) => drop(inventory.problem.get_or_insert(problem)),
            }
        }
        for wire in wire.offers.into_iter().take(MAX_PINNED_VOLUMES) {
            match offer(wire, agent, cluster, state) {
                Ok(offer) => inventory.offers.extend(offer),
                Err(problem) => drop(inventory.problem.get_or_insert(problem)),
            }
        }
        inventory
    }
}

fn copy(wire: v1::VolumeCopy, cluster: Uuid) -> Result<(LocalCopy, Option<Checkpoint>), String> {
    let id = uuid("copy.copy_id", &wire.copy_id)?;
    let namespace = named("copy.namespace", wire.namespace.parse())?;
    let copy = LocalCopy {
        id,
        volume: uuid("copy.volume_id", &wire.volume_id)?,
        name: named("copy.name", VolumeName::parse(namespace, &wire.name))?,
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
    Ok((copy, salvaged.transpose()?))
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
