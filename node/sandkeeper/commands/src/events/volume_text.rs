//! One-line descriptions of the events of volumes and snapshots.

use sandkeeper_cli_base::human;
use sandkeeper_client::v1::{self, EventType};

/// Describes an event without its reason. Returns `None` if it is not about a volume or a snapshot.
pub fn describe(event: &v1::Event) -> Option<String> {
    if let Some(snapshot) = &event.volume_snapshot {
        return Some(format!("snapshot {} {}", snapshot.name, snapshot_change(event, snapshot)?));
    }
    let volume = event.volume.as_ref()?;
    Some(format!("volume {} {}", volume.name, volume_change(event, volume)?))
}

fn volume_change(event: &v1::Event, volume: &v1::Volume) -> Option<String> {
    let size = human::bytes(volume.size_bytes);
    let agent = |preposition| phrase(preposition, &event.agent_id);
    Some(match event.r#type() {
        EventType::VolumeCreated => {
            format!("created with {size}{}", phrase("from snapshot", &volume.source_snapshot))
        }
        EventType::VolumeAttached => format!("attached{}", agent("on")),
        EventType::VolumeDetached => format!("detached{}", agent("on")),
        EventType::VolumeCheckpointRequested => "checkpoint requested".to_owned(),
        EventType::VolumeCheckpointed => {
            let amounts = volume.last_checkpoint.as_ref().map_or_else(String::new, |checkpoint| {
                let used = checkpoint.used_bytes;
                let uploaded = checkpoint.uploaded_bytes;
                format!(" ({} used, {} uploaded)", human::bytes(used), human::bytes(uploaded))
            });
            format!("checkpointed{amounts}")
        }
        EventType::VolumeUnpinned => format!("unpinned{}", agent("from")),
        EventType::VolumePinBroken => format!("unpinned{} without a final checkpoint", agent("from")),
        EventType::VolumeResized => format!("resized to {size}"),
        EventType::VolumeDamaged => "has a damaged checkpoint".to_owned(),
        EventType::VolumeRepaired => "repaired".to_owned(),
        EventType::VolumeUpdated if event.changed == ["checkpoint"] => "got another checkpoint".to_owned(),
        EventType::VolumeUpdated => event.changed.join(", ").replace('_', " "),
        EventType::VolumeDeleted => "deleted".to_owned(),
        _ => return None,
    })
}

fn snapshot_change(event: &v1::Event, snapshot: &v1::VolumeSnapshot) -> Option<String> {
    Some(match event.r#type() {
        EventType::VolumeSnapshotCreated => format!(
            "created{}{}",
            phrase("from volume", &snapshot.volume),
            phrase("to salvage the copy on", &snapshot.salvaged_from)
        ),
        EventType::VolumeSnapshotUpdated if snapshot.checkpoint.is_some() => "uploaded".to_owned(),
        EventType::VolumeSnapshotUpdated if !snapshot.damage.is_empty() => {
            "has a damaged checkpoint".to_owned()
        }
        EventType::VolumeSnapshotUpdated if event.changed == ["damage"] => "repaired".to_owned(),
        EventType::VolumeSnapshotUpdated => format!("set to {} ready clones per agent", snapshot.ready),
        EventType::VolumeSnapshotDeleted => "deleted".to_owned(),
        _ => return None,
    })
}

/// ` on agent-1`, or nothing if `name` is empty.
fn phrase(preposition: &str, name: &str) -> String {
    if name.is_empty() { String::new() } else { format!(" {preposition} {name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_volume_event_has_a_description() {
        let checkpoint =
            v1::Checkpoint { used_bytes: 3 << 20, uploaded_bytes: 1 << 20, ..Default::default() };
        let volume = v1::Volume {
            name: "data".into(),
            size_bytes: 1 << 30,
            last_checkpoint: Some(checkpoint),
            ..Default::default()
        };
        let snapshot =
            v1::VolumeSnapshot { name: "base".into(), volume: "data".into(), ready: 2, ..Default::default() };
        let kinds =
            (EventType::VolumeCreated as i32..100).filter_map(|number| EventType::try_from(number).ok());
        let line = |kind: EventType| {
            let event = v1::Event {
                r#type: kind.into(),
                agent_id: "a1".into(),
                changed: vec!["memory_saved".into()],
                volume: Some(volume.clone()),
                volume_snapshot: kind.as_str_name().contains("SNAPSHOT").then(|| snapshot.clone()),
                ..Default::default()
            };
            describe(&event).unwrap()
        };
        let lines: Vec<_> = kinds.filter(|kind| kind.as_str_name().contains("VOLUME")).map(line).collect();
        insta::assert_snapshot!(lines.join("\n"), @r"
        volume data created with 1GiB
        volume data attached on a1
        volume data detached on a1
        volume data checkpoint requested
        volume data checkpointed (3MiB used, 1MiB uploaded)
        volume data unpinned from a1
        volume data unpinned from a1 without a final checkpoint
        volume data resized to 1GiB
        volume data deleted
        volume data memory saved
        snapshot base created from volume data
        snapshot base set to 2 ready clones per agent
        snapshot base deleted
        volume data has a damaged checkpoint
        volume data repaired
        ");
    }
}
