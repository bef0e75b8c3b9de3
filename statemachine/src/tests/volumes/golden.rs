//! The bytes of cluster versions 5, 10 and 11, which must be read forever. Never regenerate them.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry with every event and tagged field of the version, and then the chunks of the resulting state.
const VERSION_5: &str = include_str!("../golden/version-5.hex");
/// The same for virtual machines and SSH keys.
const VERSION_10: &str = include_str!("../golden/version-10.hex");
/// The same for damage, repairs and restores.
const VERSION_11: &str = include_str!("../golden/version-11.hex");

/// A file is replayed rather than decided again, so that reasons can be reworded and decisions improved.
fn replay(file: &str) -> (Entry, State) {
    let lines: Vec<_> = file.lines().collect();
    let entry = Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap();
    assert_eq!(hex(Entry::new(0, TERM, START, entry.events.to_vec()).encoded()), lines[0]);
    let mut state = State::new();
    state.apply(&entry, TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let chunks = lines[1..].iter().map(|line| Ok::<_, std::io::Error>(unhex(line)));
    assert!(State::from_snapshot_chunks(chunks).unwrap() == state);
    (entry, state)
}

#[test]
fn version_11_is_read_and_written_as_ever() {
    let world = World { state: replay(VERSION_11).1, ..World::new() };
    let home = world.volume("dev.home");
    assert_eq!((home.head.unwrap().name, home.damage.unwrap().reason), ("c2".into(), "truncated".into()));
    assert_eq!(world.state.damaged_count(), 2);
    assert!(world.state.cluster().unwrap().restored.unwrap().backup_time.is_some());
}

#[test]
fn temporary_writer() {
    let mut world = World { state: State::new(), ..World::new() };
    let mut events = Vec::new();
    let mut go = |world: &mut World, command| {
        let (outcome, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
        outcome.unwrap();
        events.extend(entry.events.iter().cloned());
    };
    let w = &mut world;
    go(w, Command::CreateCluster { cluster_id: Uuid::from_u128(0xc1), cluster_version: 11 });
    go(w, Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    go(w, about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() }));
    go(w, make(with_home("dev")));
    let s = w.sandbox("dev");
    go(w, report(&s, &s.status.held[0], running()));
    let v = w.volume("dev.home");
    let pin = v.pin.clone().unwrap();
    go(
        w,
        about_volume(VolumeCommand::ReportFault(CopyFault {
            agent: pin.agent,
            volume: v.id,
            pin: pin.since,
            attachment: pin.attachment,
            kind: FaultKind::Failed,
        })),
    );
    go(w, report(&s, &s.status.held[0], ReportedState::Absent));
    let offer = offer_of(&w.volume("dev.home"), Some(checkpoint("c1", w.now)));
    go(w, about_volume(VolumeCommand::Offer(offer)));
    go(w, create_snapshot("snap", "dev.home", None));
    go(w, about_volume(VolumeCommand::ReportDamage { checkpoint: "c1".into(), reason: "missing".into() }));
    let repair = w.volume("dev.home").damage.unwrap().repair;
    let replacement = Some(checkpoint("c2", w.now));
    go(w, about_volume(VolumeCommand::FinishRepair { checkpoint: "c1".into(), repair, replacement }));
    go(w, about_volume(VolumeCommand::Revert { name: volume_name("dev.home"), snapshot: label("snap") }));
    go(w, about_volume(VolumeCommand::ReportDamage { checkpoint: "c2".into(), reason: "truncated".into() }));
    go(w, Command::RestoreCluster { cluster_id: Uuid::from_u128(0xc2) });
    let data = checkpoint("c3", w.now);
    go(w, about_volume(VolumeCommand::SalvageCheckpoint { volume: v.id, name: v.name, checkpoint: data }));
    let entry = Entry::new(0, TERM, START, events);
    let mut state = State::new();
    state.apply(&entry, TERM);
    let lines: Vec<_> =
        [hex(entry.encoded())].into_iter().chain(state.snapshot_chunks().map(|chunk| hex(&chunk))).collect();
    std::fs::write("/tmp/version-11.hex", lines.join("\n") + "\n").unwrap();
}

#[test]
fn version_10_is_read_and_written_as_ever() {
    let world = World { state: replay(VERSION_10).1, ..World::new() };
    let phases = ["box", "cold", "team/claimed"].map(|text| world.sandbox(text).status.suspension);
    assert_eq!(phases, [Some(Suspension::Saved), None, Some(Suspension::Resuming)]);
    assert_eq!((world.memory_of("box"), world.memory_of("cold")), (Some("k2".into()), None));
    let snapshot = world.state.volume_snapshot_named(&snapshot_name("snap")).unwrap();
    assert!(snapshot.checkpoint.as_ref().unwrap().vm_written.is_some());
    let pool = world.state.pool_status(world.state.template(&name("dev")).unwrap(), START);
    assert_eq!(pool.memory_snapshot, Some(MemorySnapshot::Ready));
}

#[test]
fn version_5_is_read_and_written_as_ever() {
    let (entry, _) = replay(VERSION_5);
    let kinds = entry.events.iter().map(|event| format!("{:?}", event.kind)).collect::<Vec<_>>();
    // Fields of later versions are absent.
    let later = ["isolation", "secrets", "options", "origin", "job", "vm_written"];
    let text =
        later.iter().fold(kinds.join("\n"), |text, field| text.replace(&format!("{field}: None, "), ""));
    insta::assert_snapshot!(text);
}
