//! Damaged checkpoints, unusable copies, and what a restore finds in the store.

use super::*;

fn report_damage(name: &str) -> Command {
    about_volume(VolumeCommand::ReportDamage { checkpoint: name.into(), reason: "a pack is missing".into() })
}

fn finish_repair(name: &str, repair: Uuid, replacement: Option<&str>) -> Command {
    let replacement = replacement.map(|name| checkpoint(name, Timestamp(1)));
    about_volume(VolumeCommand::FinishRepair { checkpoint: name.into(), repair, replacement })
}

fn fault(volume: &Volume, kind: FaultKind) -> Command {
    let Pin { agent, since, attachment, .. } = volume.pin.clone().unwrap();
    about_volume(VolumeCommand::ReportFault(CopyFault {
        agent,
        volume: volume.id,
        pin: since,
        attachment,
        kind,
    }))
}

fn revert(volume: &str, snapshot: &str) -> Command {
    about_volume(VolumeCommand::Revert { name: volume_name(volume), snapshot: label(snapshot) })
}

/// The stopped sandbox "dev", whose home has the checkpoint `head`, and its agent's copy.
fn stopped(head: &str) -> (World, LocalCopy) {
    let mut world = cluster();
    world.launch(with_home("dev"));
    let copy = LocalCopy { matches: Some(head.into()), ..copy_of(&world, &world.volume("dev.home")) };
    world.must(stop("dev"));
    world.hear("dev", ReportedState::Absent);
    world.upload("dev.home", head);
    (world, copy)
}

fn checkpoints(world: &World) -> Vec<(&str, bool)> {
    world.state.references().map(|found| (found.checkpoint.name.as_str(), found.damage.is_some())).collect()
}

#[test]
fn a_repair_replaces_a_checkpoint_wherever_it_is_used() {
    let (mut world, copy) = stopped("c1");
    world.must(create_snapshot("base", "dev.home", None));
    world.must(create_volume("data", None, Some("base")));
    let before = world.volume("data").head.unwrap();
    world.must(report_damage("c1"));
    assert_eq!(checkpoints(&world), [("c1", true); 3]);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Keep);
    for command in [
        fork("dev", "twin"),
        create_snapshot("more", "data", None),
        create_volume("more", None, Some("base")),
    ] {
        assert!(world.rejects(command).contains("a pack is missing"));
    }

    world.must(finish_repair("c1", Uuid::nil(), Some("c2")));
    assert_eq!(checkpoints(&world), [("c1", true); 3], "that is another repair");
    world.must(finish_repair("c1", world.volume("data").damage.unwrap().repair, Some("c2")));
    assert_eq!(checkpoints(&world), [("c2", false); 3]);
    assert_eq!(world.volume("data").head.unwrap().time, before.time);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Remove);
}

#[test]
fn a_repair_stays_open_until_it_has_reached_every_volume() {
    let (mut world, _) = stopped("c1");
    world.must(create_snapshot("base", "dev.home", None));
    for index in 0..150 {
        world.must(create_volume(&format!("v{index}"), None, Some("base")));
    }
    world.must(report_damage("c1"));
    let repair = world.state.damaged_references().next().unwrap().damage.unwrap().repair;
    while world.state.awaiting_repair("c1", repair).is_some() {
        world.must(finish_repair("c1", repair, Some("c2")));
    }
    assert_eq!(checkpoints(&world), [("c2", false); 152]);
}

#[test]
fn only_a_checkpoint_that_was_made_for_the_repair_ends_the_damage_of_a_pinned_volume() {
    let mut world = cluster();
    world.launch(with_home("dev"));
    world.upload("dev.home", "c1");
    world.must(report_damage("c1"));
    let repair = world.volume("dev.home").damage.unwrap().repair;
    world.must(finish_repair("c1", repair, Some("other")));
    world.upload("dev.home", "c2");
    assert_eq!(checkpoints(&world), [("c2", true)]);
    let offer = CheckpointOffer { repair: Some(repair), ..offer_of(&world.volume("dev.home"), None) };
    world.must(about_volume(VolumeCommand::Offer(offer)));
    assert_eq!(checkpoints(&world), [("c2", false)]);
}

#[test]
fn a_stale_copy_fails_its_sandbox_and_then_loses_its_pin() {
    let mut world = cluster();
    world.launch(with_home("dev"));
    world.upload("dev.home", "c1");
    let home = world.volume("dev.home");
    let copy = copy_of(&world, &home);
    for _ in 0..2 {
        world.must(fault(&home, FaultKind::Stale));
        assert_eq!(
            (world.sandbox("dev").status.phase, world.volume("dev.home").pin.is_some()),
            (Phase::Failed, true)
        );
    }
    world.hear("dev", ReportedState::Absent);
    world.must(fault(&home, FaultKind::Stale));
    assert_eq!(world.volume("dev.home").pin, None);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::StartSalvage);

    world.must(start("dev"));
    world.must(fault(&home, FaultKind::Stale));
    world.hear("dev", running());
    let status = &world.sandbox("dev").status;
    assert_eq!(status.phase, Phase::Running, "the report is about an earlier pin");
    assert!(status.reason.contains("dev.home continues from its checkpoint"), "{}", status.reason);
}

#[test]
fn a_failed_file_system_fails_only_the_generation_that_has_it() {
    let mut world = cluster();
    world.launch(with_home("dev"));
    let failed = fault(&world.volume("dev.home"), FaultKind::Failed);
    world.must(failed.clone());
    assert!(world.sandbox("dev").status.reason.contains("volume dev.home has failed"));
    world.hear("dev", ReportedState::Absent);
    world.must(failed.clone());
    assert!(world.volume("dev.home").pin.is_some(), "the copy has the newest data");
    world.must(start("dev"));
    world.hear("dev", running());
    world.must(failed);
    assert_eq!(world.place_of("dev"), "RUNNING a1");
}

#[test]
fn a_checkpoint_from_after_the_backup_becomes_a_snapshot_that_the_volume_can_revert_to() {
    let (mut world, _) = stopped("c1");
    let (home, backup_time) = (world.volume("dev.home"), world.state.last_time());
    world.must(Command::RestoreCluster { cluster_id: Uuid::max() });
    assert_eq!(world.state.backup_time(), Some(backup_time));
    // The agent's clock is far behind.
    let newer = format!("{}/2-0/manifest", home.id);
    let (volume, checkpoint) = (home.id, checkpoint(&newer, Timestamp(1)));
    let found =
        about_volume(VolumeCommand::SalvageCheckpoint { volume, name: home.name.clone(), checkpoint });
    world.must(found.clone());
    world.must(found);
    assert_eq!(checkpoints(&world), [(&*newer, false), ("c1", false)]);
    let snapshot = world.state.newer_salvage(&home).unwrap().name.name.to_string();

    world.must(create_volume("data", None, None));
    assert!(world.rejects(revert("data", &snapshot)).contains("another volume"));
    world.must(revert("dev.home", &snapshot));
    assert_eq!(checkpoints(&world), [(&*newer, false); 2]);
    assert_eq!(world.state.newer_salvage(&world.volume("dev.home")), None);
}

#[test]
fn a_volume_in_use_or_with_unsaved_data_is_not_reverted() {
    let (mut world, _) = stopped("c1");
    world.must(create_snapshot("base", "dev.home", None));
    world.must(start("dev"));
    world.hear("dev", running());
    assert!(world.rejects(revert("dev.home", "base")).contains("stop dev first"));
    world.must(stop("dev"));
    world.hear("dev", ReportedState::Absent);
    assert!(world.rejects(revert("dev.home", "base")).contains("pinned"));
}

#[test]
fn an_adopted_checkpoint_is_still_the_one_that_a_cached_copy_matches() {
    let [old, new] = ["old", "new"].map(|cluster| format!("clusters/{cluster}/volumes/v/1-0/manifest"));
    let (mut world, copy) = stopped(&old);
    let adopt = |copy: &str| {
        about_volume(VolumeCommand::AdoptCheckpoint { checkpoint: old.clone(), copy: copy.into() })
    };
    assert!(world.rejects(adopt(&new.replace("1-0", "2-0"))).contains("same checkpoint"));
    world.must(adopt(&new));
    assert_eq!(checkpoints(&world), [(&*new, false)]);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Cache);
}

#[test]
fn version_10_records_no_damage() {
    assert!(World::of_version(10).rejects(report_damage("c1")).contains("version 11"));
}

#[test]
fn a_copy_is_kept_for_a_damaged_snapshot_of_its_volume() {
    let (mut world, copy) = stopped("c1");
    world.must(create_snapshot("base", "dev.home", None));
    let obsolete = LocalCopy { matches: Some("c0".into()), ..copy };
    world.must(start("dev"));
    world.upload("dev.home", "c2");
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &obsolete), CopyVerdict::Remove);
    world.must(report_damage("c1"));
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &obsolete), CopyVerdict::Keep);
}
