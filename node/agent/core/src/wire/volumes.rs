//! The volumes of a create command, and the volume inventory.

use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SavedMemory, VolumeKind, VolumeSpec, in_mount_order, is_usable_id};
use sandkeeper_proto::v1;
use sandkeeper_volumes::Inventory;

use super::reports::message;
use crate::plan::PlanSource;

/// The validated volumes of a create command, in mount order.
pub(super) fn attached(volumes: Vec<v1::AttachedVolume>) -> Result<Vec<VolumeSpec>, SpecRefusal> {
    in_mount_order(volumes.into_iter().map(volume).collect::<Result<_, _>>()?)
}

fn volume(volume: v1::AttachedVolume) -> Result<VolumeSpec, String> {
    if !is_usable_id(&volume.volume_id) {
        return Err(format!("volume id {:?} is not a valid directory name", volume.volume_id));
    }
    let kind = match volume.kind() {
        v1::VolumeKind::Named => VolumeKind::Named,
        v1::VolumeKind::Home => VolumeKind::Home,
        v1::VolumeKind::Disk => VolumeKind::Disk,
        v1::VolumeKind::Machine => VolumeKind::Machine,
        v1::VolumeKind::Unspecified => {
            return Err(format!("volume {} has the unknown kind {}", volume.volume_id, volume.kind));
        }
    };
    let v1::AttachedVolume { volume_id, attachment, path, read_only, .. } = volume;
    Ok(VolumeSpec { volume_id, attachment, kind, path, read_only })
}

/// The memory that a create command restores from the machine volume among `volumes`.
pub(super) fn restore(memory: v1::SavedMemory, volumes: &[VolumeSpec]) -> Result<SavedMemory, SpecRefusal> {
    if !volumes.iter().any(|volume| volume.kind == VolumeKind::Machine) {
        return Err("restore is set, but the sandbox has no machine volume".into());
    }
    let key = memory.key[..].try_into();
    let key = key.map_err(|_| format!("restore.key has {} bytes, but must have 32", memory.key.len()))?;
    Ok(SavedMemory { machine: memory.machine, key })
}

/// The inventory that responds to the plan from `source`. A partial one has the copies of the volumes in `changed`.
pub(crate) fn volume_inventory(
    source: PlanSource,
    inventory: Inventory,
    changed: Option<Vec<String>>,
) -> v1::AgentMessage {
    message(v1::agent_message::Body::VolumeInventory(v1::VolumeInventory {
        term: source.term,
        plan_sequence: source.sequence,
        copies: inventory.copies,
        offers: inventory.offers,
        faults: inventory.faults,
        damage: inventory.damage,
        repairs: inventory.repairs,
        changed: changed.map(|volume_ids| v1::ChangedVolumes { volume_ids }),
        accepts_partial_plans: true,
    }))
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1::VolumeKind::{Disk, Home, Machine, Named, Unspecified};

    use super::*;

    fn at(volume_id: &str, kind: v1::VolumeKind, path: &str) -> v1::AttachedVolume {
        let volume_id = volume_id.to_owned();
        let path = path.to_owned();
        v1::AttachedVolume { volume_id, attachment: 7, kind: kind.into(), path, read_only: false }
    }

    #[test]
    fn parents_are_mounted_before_their_children() {
        let given = vec![
            at("cache", Named, "/home/agent/.cache"),
            at("home", Home, "/home/agent"),
            at("devices", Named, "/devices"),
            at("disk", Disk, ""),
            at("machine", Machine, ""),
        ];
        let ids: Vec<_> = attached(given).unwrap().into_iter().map(|volume| volume.volume_id).collect();
        assert_eq!(ids, ["disk", "machine", "devices", "home", "cache"]);
    }

    #[test]
    fn invalid_volumes_are_rejected_with_the_rule_that_they_break() {
        for (volumes, rule) in [
            (vec![at("../a", Named, "/data")], "not a valid directory name"),
            (vec![at("a", Unspecified, "/data")], "unknown kind 0"),
            (vec![at("a", Named, "")], "must be absolute"),
            (vec![at("a", Named, "data")], "must be absolute"),
            (vec![at("a", Named, "/data/../etc")], "must not contain . or .."),
            (vec![at("a", Named, "/./proc")], "must not contain . or .."),
            (vec![at("a", Named, "/da\0ta")], "NUL"),
            (vec![at("a", Named, "//")], "must not be /"),
            (vec![at("a", Named, "//proc/sys")], "be in /proc"),
            (vec![at("a", Named, "/dev")], "/dev"),
            (vec![at("a", Home, "/root")], "mounted at /home/agent"),
            (vec![at("a", Disk, "/data")], "a disk has no mount path"),
            (vec![at("a", Disk, ""), at("b", Disk, "")], "only one disk"),
            (vec![at("a", Named, "/x"), at("a", Named, "/y")], "attached twice"),
            (vec![at("a", Home, "/home/agent"), at("b", Named, "/home//agent/")], "two volumes"),
        ] {
            let error = attached(volumes).unwrap_err().reason;
            assert!(error.contains(rule), "{error}");
        }
    }
}
