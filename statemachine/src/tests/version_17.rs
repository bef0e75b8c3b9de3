//! The bytes of cluster version 17 that its golden file lacks. Never change them.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::golden::hex;
use super::world::*;
use crate::status::wait::{Need, Undo};
use crate::*;

/// Checks the end of a value's encoding. The bytes behind a tagged field fix its position.
#[track_caller]
fn assert_tail<T: Debug + PartialEq + Serialize + DeserializeOwned>(value: &T, tail: &str) {
    let bytes = encoding::encode(value);
    assert!(hex(&bytes).ends_with(&tail.replace(' ', "")), "{} does not end with {tail}", hex(&bytes));
    assert_eq!(&decode::<T>(&bytes).unwrap(), value);
}

#[test]
fn the_event_of_a_wait_keeps_its_bytes() {
    let need = Need {
        is_new: true,
        resources: Resources { cpu_millis: 2, memory_bytes: 3 },
        devices: None,
        storage_bytes: 5,
    };
    for (quota, undo, until, bytes) in [
        (Some(need), Some(Undo::Remove), Some(Timestamp(4)), "2c 0101020305 0100 0108"),
        (None, Some(Undo::Stop), None, "2c 00 0101 00"),
        (None, Some(Undo::Idle), None, "2c 00 0102 00"),
        (None, None, None, "2c 00 00 00"),
    ] {
        assert_tail(&EventKind::SandboxQueued { wait: Wait { quota, undo }, until }, bytes);
    }
}

#[test]
fn records_with_a_wait_or_pressure_keep_their_bytes() {
    let mut world = World::of_version(17);
    world.must(Command::RegisterAgent(Box::new(agent("a1", 1))));
    let mut record = Agent::clone(world.state.agent(&agent_id("a1")).unwrap());
    (record.pressure, record.revision) = (Pressure::of(&["memory", "disk"]), 9);
    assert_tail(&record, "ff114603 09 000000 00 00");

    world.must(Command::CreateSandbox(Box::new(create("web"))));
    let mut status = Status::clone(&world.state.sandbox_named(&name("web")).unwrap().status);
    (status.wait, status.revision) = (Wait { quota: None, undo: Some(Undo::Idle) }.stored(), 9);
    assert_tail(&status, "ff1151000102 09");
}

#[test]
fn the_disk_limit_of_builds_keeps_its_bytes() {
    let limit = Some(7);
    assert_tail(&SandboxOptions { build_disk_bytes: limit, ..SandboxOptions::default() }, "ff114707 00 00");
    assert_tail(&SandboxRules { max_build_disk_bytes: limit, ..SandboxRules::default() }, "ff114707 00");
    assert_tail(
        &RulesChange { max_build_disk_bytes: Some(limit), ..RulesChange::default() },
        "ff11470107 00",
    );
}

#[test]
fn a_queue_timeout_and_a_shortage_keep_their_bytes() {
    assert_tail(&CreateSandbox { queue: Some(4), ..create("web") }, "ff115008 00 00 00 3c 00");
    let shortage = Shortage { under_pressure: Some(2), held: Some(()), ..Shortage::default() };
    assert_tail(&shortage, "ff114602 00000000 ff1152 0000000000");
}

#[test]
fn nesting_and_shown_limits_keep_their_bytes() {
    let options = SandboxOptions { nesting: Some(()), show_limits: Some(()), ..SandboxOptions::default() };
    assert_tail(&options, "ff115a ff115b 00 00");
    assert_tail(&Grants { nesting: Some(()), ..Grants::default() }, "00 00 ff115a 00");
    assert_eq!(encoding::encode(&Grants::ALL.limited_to(Grants::ALL)), [1, 1, 1]);
}

#[test]
fn the_options_and_changes_of_containers_keep_their_bytes() {
    let options = SandboxOptions {
        save_memory: Some(()),
        idle_cpu_millis: Some(7),
        image_mounts: Some(vec![ImageMount::parse("a:/b").unwrap()]),
        ..SandboxOptions::default()
    };
    assert_tail(&options, "ff1164 ff116507 ff1166 01 0161 022f62 00 00 00");
    let resources = Some(Resources { cpu_millis: 2, memory_bytes: 3 });
    assert_tail(&SandboxUpdate { resources, ..SandboxUpdate::default() }, "ff11670203 00 00 00");
    let (digest, media_type) = (BlobDigest([9; 32]), "m".into());
    let fork = Fork {
        name: label("copy"),
        request_id: "none".parse().unwrap(),
        memory: None,
        stopped: None,
        envs: None,
        queue: None,
        files_only: Some(()),
        image: Some(ImageContent { digest, media_type, base: None, blobs: Vec::new() }.into()),
        ttl: None,
        wait: None,
    };
    assert_tail(&fork, &format!("ff1168 ff1169 {} 016d 00 00 00", "09".repeat(32)));
}

#[test]
fn a_scored_job_keeps_its_bytes() {
    assert_tail(&JobOptions { scores: Some(()), ..Default::default() }, "00 00 ff116e 00 00 00");
    assert_eq!(encoding::encode(&JobNeeds::Scores), [2]);
}
