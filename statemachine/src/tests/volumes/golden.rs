//! The bytes of cluster versions 5, 10, 11 and 17, which must be read forever. Never regenerate them.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry with every event and tagged field of the version, and then the chunks of the resulting state.
const VERSION_5: &str = include_str!("../golden/version-5.hex");
/// The same for virtual machines and SSH keys.
const VERSION_10: &str = include_str!("../golden/version-10.hex");
/// The same for damage, repairs and restores.
const VERSION_11: &str = include_str!("../golden/version-11.hex");
/// The same for callbacks, rotated keys, the default egress policy and quotas that stop sandboxes.
const VERSION_17: &str = include_str!("../golden/version-17.hex");

/// A file is replayed rather than decided again, so that reasons can be reworded and decisions improved.
pub(in crate::tests) fn replay(file: &str) -> (Entry, State) {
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
fn version_17_matches_its_golden_file() {
    let world = World { state: replay(VERSION_17).1, ..World::new() };
    let (state, old, converted) = (&world.state, world.sandbox("box"), world.sandbox("converted"));
    assert!(world.sealed_texts().starts_with("HOST AUTHORITY AUTHORITY SIGNING NAMED ONE TWO K1"));
    assert_eq!(state.authority_of(&old.id).unwrap().certificate, "first");
    assert!(old.spec.template.options().egress_options().headers[0].encoded.is_some());
    assert_eq!(
        (converted.end_time(), converted.spec.template.run_limit.unwrap().duration),
        (None, 100 * SECOND)
    );
    assert_eq!(["default", "open"].map(|name| state.egress_policy(&label(name)).is_some()), [true, false]);
    assert_eq!(state.jobs().filter(|job| job.callback.is_some()).count(), 1);
}

/// The golden file of version 17 has neither.
#[test]
fn the_options_of_pulls_and_builds_keep_their_bytes() {
    let options = SandboxOptions {
        always_pull: Some(()),
        builder: Some(BuilderNeeds::Arm64),
        ..SandboxOptions::default()
    };
    let mut bytes = Vec::new();
    encoding::encode_into(&options, &mut bytes);
    assert_eq!(hex(&bytes), "0000ff1132ff1133020000");
    assert_eq!(decode::<SandboxOptions>(&bytes).unwrap(), options);
}

#[test]
fn version_11_matches_its_golden_file() {
    let world = World { state: replay(VERSION_11).1, ..World::new() };
    let home = world.volume("dev.home");
    assert_eq!((home.head.unwrap().name, home.damage.unwrap().reason), ("c2".into(), "truncated".into()));
    assert_eq!(world.state.damaged_count(), 2);
    assert!(world.state.cluster().unwrap().restored.unwrap().backup_time.is_some());
}

/// The golden file of version 11 has no resumed sandbox.
#[test]
fn the_time_of_a_resume_keeps_its_bytes() {
    let encoded = |status: &Status| {
        let mut bytes = Vec::new();
        encoding::encode_into(status, &mut bytes);
        hex(&bytes)
    };
    let world = World { state: replay(VERSION_10).1, ..World::new() };
    let mut status = Status { revision: 7, ..world.sandbox("cold").status.clone() };
    let golden = format!("{}ff0b14fc0094357707", encoded(&status).strip_suffix("07").unwrap());
    status.resumed = std::num::NonZeroU32::new(2_000_000_000);
    assert_eq!(encoded(&status), golden);
    assert_eq!(decode::<Status>(&unhex(&golden)).unwrap(), status);
}

#[test]
fn version_10_matches_its_golden_file() {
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
fn version_5_matches_its_golden_file() {
    let (entry, _) = replay(VERSION_5);
    let kinds = entry.events.iter().map(|event| format!("{:?}", event.kind)).collect::<Vec<_>>();
    // Fields of later versions are absent.
    let later = [
        "isolation",
        "secrets",
        "options",
        "origin",
        "job",
        "job_needs",
        "vm_written",
        "cluster_image",
        "build",
        "lifetime_end",
        "run_limit",
        "kept_files",
        "on_expiry",
        "egress",
        "resources",
        "image",
        "host_dirs",
        "ttl",
        "layer",
        "lost_files",
        "keep_files",
        "allotment",
        "reservation",
        "devices",
        "owner",
    ];
    let text =
        later.iter().fold(kinds.join("\n"), |text, field| text.replace(&format!("{field}: None, "), ""));
    insta::assert_snapshot!(text);
}
