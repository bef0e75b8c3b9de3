//! How volumes follow a sandbox through stops, moves and lost agents.

use insta::assert_snapshot;

use super::*;

#[test]
fn a_stop_frees_everything_and_the_sandbox_starts_elsewhere_only_after_its_final_checkpoint() {
    let mut world = cluster();
    world.launch(with_home("web"));
    assert_eq!(world.state.disk_capacity().allocated, 5 * GIB);
    world.must(stop("web"));
    assert_eq!(world.place_of("web"), "STOPPING a1");
    world.hear("web", ReportedState::Absent);
    assert_eq!(world.place_of("web"), "STOPPED -");
    assert_eq!(world.state.capacity().allocated, Capacity::default());
    assert!(world.rejects(make(create("web"))).starts_with("NAME_TAKEN"));

    world.must(Command::CordonAgent { agent: agent_id("a1"), reason: String::new() });
    world.must(start("web"));
    world.run_housekeeping();
    assert_eq!(world.place_of("web"), "PENDING -");
    assert_snapshot!(world.explained("web"), @r#"The sandbox is pending. Volume web.home is pinned to agent a1 until its final checkpoint is recorded. ["follow the upload: sandkeeper volume get web.home"]"#);
    world.upload("web.home", "c1");
    assert_eq!(world.place_of("web"), "ALLOCATED a2");
    let home = world.volume("web.home");
    assert_eq!((home.attached, home.pinned_to()), (Some(2), Some(&agent_id("a2"))));
    assert_eq!(world.state.disk_capacity().allocated, 5 * GIB);
}

#[test]
fn a_start_prefers_the_agent_that_has_the_data() {
    let mut world = cluster();
    world.launch(with_home("web"));
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    world.upload("web.home", "c1");
    assert_eq!(world.state.disk_capacity().allocated, 0);
    world.launch(create("other"));
    assert_eq!(world.place_of("other"), "RUNNING a1");
    world.must(start("web"));
    assert_eq!(world.place_of("web"), "ALLOCATED a1");
}

#[test]
fn the_next_generation_gets_the_volume_only_when_the_previous_one_is_gone() {
    let mut world = cluster();
    let mut web = with_home("web");
    web.spec.template_mut().envs = [("OLD", "1"), ("KEPT", "1")].into();
    world.launch(web);
    world.must(set_env("web", "NEW", "2"));
    assert_eq!(world.sandbox("web").spec.template.envs, [("KEPT", "1"), ("NEW", "2")].into());
    assert_eq!(
        (world.place_of("web").as_str(), world.volume("web.home").attached),
        ("ALLOCATED a1", Some(1))
    );
    // Generation 2 has not been sent to its agent, so another change needs no third one.
    world.must(set_env("web", "NEW", "3"));
    world.hear("web", ReportedState::Absent);
    assert_eq!((world.sandbox("web").status.generation, world.volume("web.home").attached), (2, Some(2)));
    let before = world.state.revision();
    world.must(set_env("web", "NEW", "3"));
    assert_eq!(world.state.revision(), before, "the same value restarts nothing");
}

#[test]
fn a_final_checkpoint_of_an_earlier_attachment_does_not_unpin() {
    let mut world = cluster();
    world.launch(with_home("web"));
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    let late = offer_of(&world.volume("web.home"), Some(checkpoint("c1", world.now)));
    world.must(start("web"));
    world.hear("web", running());
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    world.must(about_volume(VolumeCommand::Offer(late.clone())));
    let home = world.volume("web.home");
    assert_eq!((home.head.as_ref().unwrap().name.as_str(), home.pin.is_some()), ("c1", true));
    assert!(!home.accepts(&late));
}

#[test]
fn a_drain_moves_sandboxes_with_volumes_only_as_far_as_there_is_capacity_and_never_terminates_them() {
    let mut world = cluster();
    world.must(Command::CordonAgent { agent: agent_id("a2"), reason: String::new() });
    world.launch(with_home("one"));
    world.launch(with_home("two"));
    let small = AgentSpec { disk_bytes: Some(7 * GIB), ..volume_agent("a3", 4) };
    world.must(Command::RegisterAgent(Box::new(small)));
    world.must(drain("a1", false));
    world.run_housekeeping();
    let (moved, left) = if world.place_of("one") == "RUNNING a1" { ("two", "one") } else { ("one", "two") };
    assert_eq!((world.place_of(moved), world.place_of(left)), ("PENDING a1".into(), "RUNNING a1".into()));
    world.hear(moved, ReportedState::Absent);
    world.upload(&format!("{moved}.home"), "c1");
    world.run_housekeeping();
    assert_eq!((world.place_of(moved), world.place_of(left)), ("ALLOCATED a3".into(), "RUNNING a1".into()));

    world.must(drain("a1", true));
    world.run_housekeeping();
    world.hear(left, ReportedState::Absent);
    world.upload(&format!("{left}.home"), "c2");
    assert_eq!(world.place_of(left), "PENDING -");
    assert!(!world.explained(left).contains("sandkeeper terminate"), "that would delete its home");
    world.must(Command::UncordonAgent(agent_id("a2")));
    assert_eq!(world.place_of(left), "ALLOCATED a2");
}

#[test]
fn auto_recreate_continues_from_the_last_checkpoint_and_the_old_copy_is_salvaged() {
    let mut world = cluster();
    world.launch(recreated(with_home("web")));
    world.upload("web.home", "c1");
    let before = world.volume("web.home");
    let copy = copy_of(&world, &before);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Keep);
    assert_eq!(world.state.copy_verdict(&agent_id("a2"), &copy), CopyVerdict::Keep, "it was moved by hand");
    world.must(lose("a1"));
    let command = Command::RecoverSandbox { sandbox_id: world.sandbox("web").id.clone(), generation: 1 };
    let (_, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
    let told = entry.events.iter().filter(|event| event.header.subject.sandbox.is_some());
    let reasons: Vec<_> =
        told.map(|event| event.header.reason.as_str()).filter(|reason| !reason.is_empty()).collect();
    assert_snapshot!(reasons.join("\n"), @r#"
    agent a1 is lost and the 60 s lease has expired
    agent a1 is lost; volume web.home continues from its checkpoint of 1970-01-01T00:16:40Z
    "#);
    assert_eq!(world.place_of("web"), "ALLOCATED a2");

    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    assert!(!world.volume("web.home").accepts(&offer_of(&before, Some(checkpoint("late", world.now)))));
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::StartSalvage);
    world.must(about_volume(VolumeCommand::StartSalvage { agent: agent_id("a1"), copy: copy.clone() }));
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Upload);
    assert!(world.state.open_uploads().any(|open| open == (copy.id, 1)));
    let salvage = "salvage-web-home-abcd1234";
    assert!(world.rejects(create_volume("saved", None, Some(salvage))).contains("still being uploaded"));
    let checkpoint = checkpoint("c2", world.now);
    world.must(about_volume(VolumeCommand::FinishSalvage {
        agent: agent_id("a1"),
        copy: copy.id,
        checkpoint,
    }));
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Remove);
    world.must(create_volume("saved", None, Some(salvage)));
    assert_eq!(world.volume("saved").head.unwrap().name, "c2");
    assert_eq!(world.volume("web.home").head.unwrap().name, "c1");
}

#[test]
fn auto_recreate_waits_for_the_agent_if_there_is_no_checkpoint() {
    let mut world = cluster();
    world.launch(recreated(with_home("web")));
    world.must(lose("a1"));
    assert_snapshot!(world.explained("web"), @r#"Agent a1 is not sending heartbeats. Volume web.home has no checkpoint, so the sandbox can restart only there. ["bring agent a1 back: sandboxes that still run there return to RUNNING", "if the agent is permanently shut down, remove it and reset the sandbox: sandkeeper agents remove a1 --fenced --discard-volumes; sandkeeper reset web"]"#);
    world.must(Command::RecoverSandbox { sandbox_id: world.sandbox("web").id.clone(), generation: 1 });
    world.now = world.now.plus(3_600 * SECOND);
    world.run_housekeeping();
    assert_eq!(world.place_of("web"), "PENDING -");
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    assert_eq!(world.place_of("web"), "ALLOCATED a1");
}

#[test]
fn an_agent_that_dies_during_the_final_upload_strands_only_manual_sandboxes() {
    let mut world = cluster();
    world.must(Command::CordonAgent { agent: agent_id("a2"), reason: String::new() });
    world.launch(recreated(with_home("auto")));
    world.launch(with_home("manual"));
    world.must(Command::UncordonAgent(agent_id("a2")));
    world.must(drain("a1", false));
    for text in ["auto", "manual"] {
        world.upload(&format!("{text}.home"), text);
        world.run_housekeeping();
        world.hear(text, ReportedState::Absent);
    }
    world.must(lose("a1"));
    world.run_housekeeping();
    assert_eq!(world.place_of("auto"), "PENDING -");
    world.now = world.now.plus(61 * SECOND);
    world.run_housekeeping();
    assert_eq!(
        (world.place_of("auto"), world.place_of("manual")),
        ("ALLOCATED a2".into(), "PENDING -".into())
    );

    let wiped = AgentSpec { incarnation: incarnation(2, 1), ..volume_agent("a1", 4) };
    assert_snapshot!(world.rejects(Command::RegisterAgent(Box::new(wiped))), @"FAILED_PRECONDITION: agent a1 is lost and still has 1 pinned volume under a different ledger; if its disk is gone, run `agents remove a1 --discard-volumes`, or give this agent another --agent-id");
    assert_snapshot!(world.rejects(Command::RemoveAgent { agent: agent_id("a1"), fenced: true }), @"FAILED_PRECONDITION: agent a1 has 1 pinned volume whose newest data may exist only there (see `sandkeeper volume list -A`); bring the agent back, or use --discard-volumes to continue from the last checkpoints");
    world.must(Command::RemoveAgentDiscardingVolumes { agent: agent_id("a1"), fenced: false });
    world.run_housekeeping();
    assert_eq!(world.place_of("manual"), "ALLOCATED a2");
}

#[test]
fn a_refused_sandbox_takes_its_untouched_volumes_to_another_agent() {
    let mut world = cluster();
    world.must(make(with_home("web")));
    world.hear("web", ReportedState::AdmissionRefused { reason: "no loop device".into() });
    assert_eq!(world.place_of("web"), "ALLOCATED a2");
    assert_eq!(world.volume("web.home").broken_pins, []);
}

#[test]
fn a_sandbox_that_waits_for_its_pin_does_not_block_others() {
    let mut world = storeless();
    world.launch(with_home("web"));
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    world.must(Command::CordonAgent { agent: agent_id("a1"), reason: String::new() });
    assert_snapshot!(world.rejects(start("web")), @r#"NO_CAPACITY: no agent has room: of 2 agents in pool "default": 1 lost or cordoned, 1 ruled out because a volume is pinned to another agent"#);
    world.must(Command::StartSandbox { target: by_name("web"), wait: true, mode: None, queue: None });
    world.launch(with_home("other"));
    assert_eq!((world.place_of("web"), world.place_of("other")), ("PENDING -".into(), "RUNNING a2".into()));
}

#[test]
fn a_home_is_deleted_with_its_sandbox_and_a_named_volume_is_not() {
    let mut world = cluster();
    world.must(create_volume("data", None, None));
    let mut web = with_mount("web", "data", "/data//sub/");
    web.volumes.as_mut().unwrap().home = Some(OwnedVolume::default());
    world.launch(web);
    assert_eq!(world.sandbox("web").spec.template.mounts()[0].path, "/data/sub");
    let (old, copy) = (world.sandbox("web"), copy_of(&world, &world.volume("web.home")));
    world.must(terminate(by_name("web")));
    world.launch(with_home("web"));
    assert_eq!(world.volume("web.home").holder, Some(world.sandbox("web").id.clone()));
    world.must(report(&old, &old.status.held[0], ReportedState::Absent));
    assert_eq!(world.state.volume_count(), 2);
    assert_eq!(world.state.copy_verdict(&agent_id("a1"), &copy), CopyVerdict::Remove);
    assert_eq!(world.volume("data").holder, None);
    world.must(make(with_mount("next", "data", "/data")));
    assert_eq!(world.place_of("next"), "ALLOCATED a1", "it is still pinned");
}

#[test]
fn after_a_restore_copies_that_the_backup_does_not_have_are_salvaged_once_it_is_confirmed() {
    let mut world = cluster();
    world.launch(with_home("web"));
    let known = copy_of(&world, &world.volume("web.home"));
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    world.upload("web.home", "c1");
    let copies = [
        LocalCopy { matches: Some("c1".into()), ..known.clone() },
        LocalCopy { matches: Some("after the backup".into()), ..known.clone() },
        LocalCopy { volume: Uuid::from_u128(7), ..known },
    ];
    let verdicts =
        |world: &World| copies.each_ref().map(|copy| world.state.copy_verdict(&agent_id("a1"), copy));
    assert_eq!(verdicts(&world), [CopyVerdict::Cache, CopyVerdict::Remove, CopyVerdict::Remove]);
    world.must(Command::RestoreCluster { cluster_id: Uuid::from_u128(0xc2) });
    assert_eq!(verdicts(&world), [CopyVerdict::Keep; 3]);
    world.must(Command::ConfirmRestore);
    assert_eq!(verdicts(&world), [CopyVerdict::Cache, CopyVerdict::StartSalvage, CopyVerdict::StartSalvage]);
}

#[test]
fn a_drain_reserves_capacity_for_a_sandbox_that_it_stopped() {
    let mut world = World::new();
    world.must(about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() }));
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    world.launch(with_home("web"));
    world.must(Command::RegisterAgent(Box::new(volume_agent("a2", 1))));
    world.must(Command::CordonAgent { agent: agent_id("a2"), reason: String::new() });
    world.launch(create("plain"));
    world.must(Command::UncordonAgent(agent_id("a2")));
    world.must(drain("a1", false));
    world.run_housekeeping();
    let update =
        SandboxUpdate { failure_policy: Some(FailurePolicy::AutoRecreate), ..SandboxUpdate::default() };
    world.must(Command::UpdateSandbox { target: by_name("plain"), update });
    world.run_housekeeping();
    world.hear("web", ReportedState::Absent);
    world.upload("web.home", "c1");
    assert_eq!(
        (world.place_of("web"), world.place_of("plain")),
        ("ALLOCATED a2".into(), "RUNNING a1".into())
    );
}
