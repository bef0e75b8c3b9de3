//! Commands about volumes and snapshots, and their rejections.

use insta::assert_snapshot;

use super::*;

#[test]
fn bad_requests_are_rejected_and_change_nothing() {
    let mut world = cluster();
    world.must(create_volume("data", Some(GIB), None));
    world.must(create_volume("free", Some(GIB), None));
    world.must(create_snapshot("golden", "free", None));
    world.must(create_volume("clone", None, Some("golden")));
    world.launch(with_mount("db", "data", "/data"));
    world.launch(create("plain"));
    let resize =
        |text, size_bytes| about_volume(VolumeCommand::Resize { name: volume_name(text), size_bytes });
    let owned = |size_bytes| Some(OwnedVolume { size_bytes: Some(size_bytes), from: None });
    let mut over_home = with_mount("x", "free", "/home/agent/");
    over_home.volumes.as_mut().unwrap().home = owned(GIB);
    let mut commands = vec![
        make(with_mount("second", "data", "/data")),
        make(with_mount("x", "missing", "/data")),
        make(over_home),
        make(with_volumes("x", VolumeRequests { home: owned(21 * GIB), ..VolumeRequests::default() })),
        make(with_volumes("x", VolumeRequests { disk: owned(GIB), ..VolumeRequests::default() })),
        create_volume("data", None, None),
        create_volume("x.home", None, None),
        create_volume("x", Some(5), None),
        create_volume("x", Some(u64::MAX), None),
        create_volume("x", Some(GIB / 2), Some("golden")),
        create_volume("x", None, Some("missing")),
        about_volume(VolumeCommand::Delete(volume_name("data"))),
        about_volume(VolumeCommand::Unpin(volume_name("data"))),
        resize("data", 2 * GIB),
        resize("free", GIB / 2),
        about_volume(VolumeCommand::DeleteSnapshot(snapshot_name("golden"))),
        create_snapshot("golden", "data", None),
        create_snapshot("other", "data", None),
        create_snapshot("other", "free", Some(33)),
        fork("db", "x"),
        fork("plain", "x"),
    ];
    let paths = [
        "",
        "data",
        "/",
        "//",
        "/a/../proc",
        "/a/./b",
        "/proc",
        "//proc/self",
        "/sys/fs",
        "/dev/shm",
        "/a\nb",
    ];
    commands.extend(paths.map(|path| make(with_mount("x", "free", path))));
    let said: Vec<_> = commands.into_iter().map(|command| world.rejects(command)).collect();
    assert_snapshot!(said.join("\n"));
}

#[test]
fn without_a_store_nothing_that_needs_a_checkpoint_is_accepted() {
    let mut world = storeless();
    world.launch(with_home("web"));
    let checkpoint = about_volume(VolumeCommand::RequestCheckpoint(volume_name("web.home")));
    for command in [checkpoint, create_snapshot("golden", "web.home", None), fork("web", "copy")] {
        assert!(world.rejects(command).starts_with("NO_VOLUME_STORE"));
    }
    world.must(drain("a1", false));
    world.run_housekeeping();
    assert_eq!(world.place_of("web"), "RUNNING a1", "it has nowhere to go");
}

#[test]
fn a_request_is_fulfilled_only_by_a_checkpoint_captured_after_it() {
    let mut world = cluster();
    world.launch(with_home("web"));
    let early = offer_of(&world.volume("web.home"), Some(checkpoint("c1", Timestamp(i64::MAX))));
    world.must(about_volume(VolumeCommand::RequestCheckpoint(volume_name("web.home"))));
    world.must(about_volume(VolumeCommand::Offer(early)));
    let home = world.volume("web.home");
    assert!(home.open_request().is_some());
    assert!(home.head.as_ref().unwrap().time <= world.state.last_time(), "an agent's clock is not trusted");
    world.must(about_volume(VolumeCommand::Offer(offer_of(&home, None))));
    assert_eq!((world.volume("web.home").open_request(), world.volume("web.home").head), (None, home.head));
}

#[test]
fn creating_a_snapshot_again_changes_only_its_ready_clones() {
    let mut world = cluster();
    world.launch(with_home("web"));
    world.upload("web.home", "c1");
    world.must(create_snapshot("golden", "web.home", Some(2)));
    world.upload("web.home", "c2");
    for (ready, expected) in [(None, 2), (Some(0), 0)] {
        let Outcome::VolumeSnapshot { snapshot, existed: true } =
            world.must(create_snapshot("golden", "web.home", ready))
        else {
            panic!("it exists")
        };
        assert_eq!((snapshot.checkpoint.unwrap().name.as_str(), snapshot.ready), ("c1", expected));
        assert_eq!(world.state.ready_snapshots().count(), usize::from(expected > 0));
    }
    let roots: Vec<_> = world.state.referenced_checkpoints().map(|root| root.name.as_str()).collect();
    assert_eq!(roots, ["c2", "c1"]);
}

#[test]
fn a_fork_starts_from_the_heads_and_is_created_once() {
    let mut world = cluster();
    let both = VolumeRequests {
        home: Some(OwnedVolume::default()),
        disk: Some(OwnedVolume::default()),
        mounts: vec![],
    };
    let mut web = with_volumes("web", both);
    web.spec.template_mut().image = "busybox".into();
    world.launch(web);
    world.upload("web.home", "home");
    assert!(world.rejects(fork("web", "copy")).contains("web.disk has no checkpoint yet"));
    world.upload("web.disk", "disk");
    let id = Some(CallerId { id: "none".parse().unwrap(), retention: SECOND });
    let request = Request { actor: Actor::Leader, id, command: fork("web", "copy") };
    let Ok(Outcome::Sandbox { revision, duplicate: false, .. }) = world.run(&request).0 else {
        panic!("not created")
    };
    assert!(
        matches!(world.run(&request).0, Ok(Outcome::Sandbox { revision: r, duplicate: true, .. }) if r == revision)
    );
    let heads = ["copy.home", "copy.disk"].map(|text| world.volume(text).head.unwrap().name);
    assert_eq!(heads, ["home", "disk"]);
    assert_eq!((world.place_of("web"), world.place_of("copy")), ("RUNNING a1".into(), "ALLOCATED a1".into()));
}

#[test]
fn a_batch_creates_all_of_its_homes_or_none() {
    let mut world = cluster();
    let batch =
        |count: usize| Command::CreateSandboxes((0..count).map(|n| with_home(&format!("s{n}"))).collect());
    assert!(world.rejects(batch(9)).starts_with("NO_CAPACITY"));
    assert_eq!(world.state.volume_count(), 0);
    let Outcome::Batch { sandboxes, .. } = world.must(batch(8)) else { panic!("not a batch") };
    assert!(sandboxes.iter().all(|one| world.state.sandbox(&one.id).unwrap().created == one.created));
    assert_eq!(world.state.disk_capacity().free, 0);
}

#[test]
fn volumes_need_cluster_version_5_and_an_agent_that_declares_them() {
    let mut world = World::of_version(4);
    world.must(Command::RegisterAgent(Box::new(agent("old", 4))));
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    world.launch(create("plain"));
    for command in
        [make(with_home("web")), create_volume("data", None, None), stop("plain"), set_env("plain", "A", "1")]
    {
        assert!(world.rejects(command).contains("needs cluster version 5"));
    }
    world.must(Command::UpgradeCluster { version: 5 });
    assert_snapshot!(world.rejects(make(with_home("web"))), @r#"NO_CAPACITY: no agent has room: of 2 agents in pool "default": 1 without support for volumes (an agent needs root for them), 1 with insufficient free disk capacity"#);
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    world.launch(with_home("web"));
    assert_eq!(world.place_of("web"), "RUNNING a1");
}

#[test]
fn a_snapshot_of_an_earlier_volume_with_the_same_name_is_not_a_repeat() {
    let mut world = cluster();
    world.must(create_volume("data", None, None));
    world.must(create_snapshot("golden", "data", None));
    world.must(about_volume(VolumeCommand::Delete(volume_name("data"))));
    world.must(create_snapshot("golden", "data", Some(1)));
    world.must(create_volume("data", None, None));
    assert!(world.rejects(create_snapshot("golden", "data", None)).contains("an earlier volume named data"));
}

#[test]
fn the_store_is_replaced_only_while_nothing_can_be_uploaded_to_the_old_one() {
    let mut world = cluster();
    let replace = || about_volume(VolumeCommand::ConfigureStore { url: "file:///other".into() });
    world.launch(with_home("web"));
    world.must(stop("web"));
    world.hear("web", ReportedState::Absent);
    assert!(world.rejects(replace()).contains("may still upload"));
    world.upload("web.home", "c1");
    world.must(replace());
    assert_eq!(world.state.volume_store(), Some("file:///other"));
}

#[test]
fn a_guarded_terminate_spares_volumes_and_repeats_a_plain_one() {
    let mut world = cluster();
    let guarded = || Command::TerminateWithoutVolumes { target: by_name("web"), grace: None };
    let id = Some(CallerId { id: "r1".parse().unwrap(), retention: SECOND });
    let request = |command| Request { actor: Actor::Leader, id: id.clone(), command };
    world.launch(create("web"));
    world.run(&request(terminate(by_name("web")))).0.unwrap();
    world.launch(with_home("web"));
    assert!(matches!(world.run(&request(guarded())).0, Ok(Outcome::Sandbox { duplicate: true, .. })));
    assert!(world.rejects(guarded()).contains("has volumes"));
}

#[test]
fn a_repair_appears_in_the_history_of_the_sandbox() {
    let mut world = cluster();
    world.must(make(with_home("web")));
    let offer = offer_of(&world.volume("web.home"), Some(checkpoint("c1", world.now)));
    let command = about_volume(VolumeCommand::Offer(CheckpointOffer { repaired: true, ..offer }));
    let header = &world.run(&Request { actor: Actor::Leader, id: None, command }).1.events[0].header;
    assert!(header.reason.contains("repaired") && header.subject.sandbox.is_some());
    assert!(
        world.volume("web.home").pin.unwrap().used,
        "the agent has data, although the sandbox is not ready"
    );
}
