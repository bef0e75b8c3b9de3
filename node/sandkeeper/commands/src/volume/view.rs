//! How volumes and snapshots are displayed.

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

use crate::volume::transfers;

/// A table with the volume of a response.
pub fn row(volume: Option<&v1::Volume>) -> String {
    volume
        .map_or_else(String::new, |volume| rows(std::slice::from_ref(volume), false, unix_time::now_nanos()))
}

/// A table of volumes.
pub fn rows(volumes: &[v1::Volume], with_namespace: bool, now: i64) -> String {
    let with_owner = volumes.iter().any(|volume| volume.owner.is_some());
    let mut header =
        vec!["NAMESPACE", "NAME", "SIZE", "USED", "HOLDER", "STATUS", "PINNED TO", "CHECKPOINT", "AGE"];
    header.extend(with_owner.then_some("OWNER"));
    let row = |volume: &v1::Volume| {
        let checkpoint = match &volume.last_checkpoint {
            Some(_) if !volume.damage.is_empty() => "DAMAGED".to_owned(),
            Some(checkpoint) => format!("{} ago", human::age(checkpoint.time, now)),
            None if volume.has_store => human::NONE.to_owned(),
            None => "no store".to_owned(),
        };
        let mut row = vec![
            volume.namespace.clone(),
            volume.name.clone(),
            human::bytes(volume.size_bytes),
            human::bytes(volume.used_bytes),
            human::or_none(&volume.holder),
            if volume.attached_generation == 0 { "DETACHED" } else { "ATTACHED" }.to_owned(),
            human::or_none(if volume.pinned { &volume.agent_id } else { "" }),
            checkpoint,
            human::age(volume.create_timestamp, now),
        ];
        row.extend(with_owner.then(|| human::or_none(&human::owner(volume.owner.as_ref()))));
        row
    };
    table(&header, volumes.iter().map(row), with_namespace)
}

/// A table of snapshots. READY counts the prepared clones on all agents.
pub fn snapshot_rows(snapshots: &[v1::VolumeSnapshot], with_namespace: bool, now: i64) -> String {
    let header = ["NAMESPACE", "SNAPSHOT", "VOLUME", "SIZE", "USED", "READY", "AGE", "STATUS"];
    let row = |snapshot: &v1::VolumeSnapshot| {
        let mut status = vec![
            match snapshot {
                v1::VolumeSnapshot { uploading: true, .. } => "UPLOADING",
                _ if snapshot.damage.is_empty() => "AVAILABLE",
                _ => "DAMAGED",
            }
            .to_owned(),
        ];
        if snapshot.found_in_store {
            status.push("newer than the backup".to_owned());
        }
        if !snapshot.salvaged_from.is_empty() {
            status.push(format!("salvaged from {}", snapshot.salvaged_from));
        }
        if snapshot.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.vm_written) {
            status.push("virtual machines only".to_owned());
        }
        status.extend(snapshot.transfer.as_ref().map(transfer));
        vec![
            snapshot.namespace.clone(),
            snapshot.name.clone(),
            human::or_none(&snapshot.volume),
            human::bytes(snapshot.size_bytes),
            human::bytes(snapshot.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.used_bytes)),
            match snapshot.ready {
                0 => human::NONE.to_owned(),
                _ => format!("{}/{}", snapshot.prepared_clones, snapshot.wanted_clones),
            },
            human::age(snapshot.create_timestamp, now),
            status.join(", "),
        ]
    };
    table(&header, snapshots.iter().map(row), with_namespace)
}

/// A table whose first column is the namespace.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>, with_namespace: bool) -> String {
    let first = usize::from(!with_namespace);
    output::table(&header[first..], rows.map(|mut row| row.split_off(first)))
}

/// The fields of a volume, one per line.
pub fn details(volume: &v1::Volume, now: i64) -> String {
    let holder = match (volume.holder.as_str(), volume.attached_generation) {
        ("", _) => "none".to_owned(),
        (holder, 0) => format!("{holder} (detached)"),
        (holder, generation) => format!("{holder} (attached to generation {generation})"),
    };
    let pinned = match volume {
        v1::Volume { pinned: false, .. } => "no",
        v1::Volume { has_store: false, .. } => "yes, because the agent has the only copy",
        v1::Volume { attached_generation: 0, .. } => "yes, until its final checkpoint is recorded",
        _ => "yes, while it is attached",
    };
    let checkpoint = match &volume.last_checkpoint {
        Some(checkpoint) => human::moment_and_age(checkpoint.time, now),
        None => "none".to_owned(),
    };
    let pending = if volume.checkpoint_pending { "; a new one is requested" } else { "" };
    let no_store =
        "none: the volume has no checkpoints, stays on its agent, and is lost with that agent's disk";
    let rows = [
        ("name", volume.name.clone()),
        ("namespace", volume.namespace.clone()),
        ("volume id", volume.volume_id.clone()),
        ("owner", human::owner_in_full(volume.owner.as_ref())),
        ("kind", volume.kind().as_str_name().trim_start_matches("VOLUME_KIND_").to_lowercase()),
        ("size", human::bytes(volume.size_bytes)),
        ("used", human::bytes(volume.used_bytes)),
        ("from snapshot", volume.source_snapshot.clone()),
        (
            "usable by",
            if volume.vm_written { "virtual machines only, because one has written it" } else { "" }
                .to_owned(),
        ),
        ("holder", holder),
        (if volume.pinned { "agent" } else { "last agent" }, volume.agent_id.clone()),
        ("pinned", pinned.to_owned()),
        ("last checkpoint", format!("{checkpoint}{pending}")),
        ("damage", volume.damage.clone()),
        ("newer snapshot", volume.newer_snapshot.clone()),
        ("stored by cluster", volume.inherited_from.clone()),
        ("transfer", volume.transfer.as_ref().map_or_else(String::new, transfer)),
        ("store", if volume.has_store { String::new() } else { no_store.to_owned() }),
        ("created", human::moment_and_age(volume.create_timestamp, now)),
        ("revision", volume.revision.to_string()),
    ];
    output::fields(rows.into_iter().filter(|(_, value)| !value.is_empty()))
}

/// The data that unpinning the volume gives up.
pub fn loss(volume: &v1::Volume, now: i64) -> String {
    let agent = &volume.agent_id;
    match &volume.last_checkpoint {
        Some(checkpoint) => format!(
            "everything written on {agent} after the checkpoint of {}",
            human::moment_and_age(checkpoint.time, now)
        ),
        None => format!("everything written on {agent}, because the volume has no checkpoint"),
    }
}

fn transfer(transfer: &v1::Transfer) -> String {
    let done = human::bytes(transfer.done_bytes);
    let total = human::bytes(transfer.total_bytes);
    let amount = if transfer.total_bytes == 0 { String::new() } else { format!(" {done} of {total}") };
    let text = format!("{}{amount}", transfers::verb(transfer));
    if transfer.error.is_empty() { text } else { format!("{text}; retrying after: {}", transfer.error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THEN: i64 = 1_700_000_000_000_000_000;
    const NOW: i64 = THEN + 90_000_000_000;

    fn home() -> v1::Volume {
        v1::Volume {
            volume_id: "abc".into(),
            namespace: "default".into(),
            name: "dev.home".into(),
            kind: v1::VolumeKind::Home.into(),
            size_bytes: 5 << 30,
            used_bytes: 20 << 20,
            create_timestamp: THEN,
            holder: "dev".into(),
            agent_id: "agent-1".into(),
            pinned: true,
            has_store: true,
            last_checkpoint: Some(v1::Checkpoint { time: THEN, ..Default::default() }),
            transfer: Some(v1::Transfer {
                total_bytes: 1 << 20,
                error: "timed out".into(),
                ..Default::default()
            }),
            revision: 7,
            ..Default::default()
        }
    }

    #[test]
    fn details_say_why_a_volume_is_pinned() {
        insta::assert_snapshot!(details(&home(), NOW), @r"
        name              dev.home
        namespace         default
        volume id         abc
        kind              home
        size              5GiB
        used              20MiB
        holder            dev (detached)
        agent             agent-1
        pinned            yes, until its final checkpoint is recorded
        last checkpoint   2023-11-14 22:13:20.000Z (1m30s ago)
        transfer          uploading 0B of 1MiB; retrying after: timed out
        created           2023-11-14 22:13:20.000Z (1m30s ago)
        revision          7
        ");
        let local = v1::Volume { has_store: false, last_checkpoint: None, ..home() };
        assert!(details(&local, NOW).contains("store             none: the volume has no checkpoints"));
        assert_eq!(loss(&local, NOW), "everything written on agent-1, because the volume has no checkpoint");
    }

    #[test]
    fn the_table_names_an_agent_only_for_a_pinned_volume() {
        let free = v1::Volume { name: "data".into(), holder: String::new(), pinned: false, ..home() };
        let attached =
            v1::Volume { attached_generation: 2, has_store: false, last_checkpoint: None, ..home() };
        insta::assert_snapshot!(rows(&[free, attached], false, NOW), @r"
        NAME       SIZE   USED    HOLDER   STATUS     PINNED TO   CHECKPOINT   AGE
        data       5GiB   20MiB   -        DETACHED   -           1m30s ago    1m30s
        dev.home   5GiB   20MiB   dev      ATTACHED   agent-1     no store     1m30s
        ");
    }

    #[test]
    fn snapshots_show_their_pool_and_their_salvage() {
        let base = v1::VolumeSnapshot {
            namespace: "prod".into(),
            name: "base".into(),
            volume: "data".into(),
            size_bytes: 1 << 30,
            create_timestamp: THEN,
            ..Default::default()
        };
        let pool = v1::VolumeSnapshot { ready: 2, prepared_clones: 3, wanted_clones: 4, ..base.clone() };
        let salvage = v1::VolumeSnapshot { salvaged_from: "agent-1".into(), uploading: true, ..base };
        insta::assert_snapshot!(snapshot_rows(&[pool, salvage], true, NOW), @r"
        NAMESPACE   SNAPSHOT   VOLUME   SIZE   USED   READY   AGE     STATUS
        prod        base       data     1GiB   0B     3/4     1m30s   AVAILABLE
        prod        base       data     1GiB   0B     -       1m30s   UPLOADING, salvaged from agent-1
        ");
    }
}
