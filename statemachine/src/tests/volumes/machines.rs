//! Virtual machines: marked volumes, saved memory and forks.

use super::*;

/// The virtual machine `box`, which has a home and was saved on a1 with the key k1.
fn with_saved_box() -> World {
    let mut world = vm_cluster();
    world.launch(with_image(with_home("box")));
    world.must(suspend("box"));
    world.save("box", "k1");
    world
}

#[test]
fn a_saved_machine_frees_its_slot_and_continues_on_another_agent() {
    let mut world = with_saved_box();
    assert_eq!((world.sandbox("box").status.phase_name(), world.state.count_saved()), ("SUSPENDED", 1));
    assert_eq!(world.state.agent(&agent_id("a1")).unwrap().allocated.slots, 0);
    assert!(world.explained("box").contains("saved for machine q7"));
    world.must(drain("a1", false));
    world.must(resume("box"));
    world.must(resume("box"));
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a2".into(), Some("k1".into())));
    world.hear("box", running());
    assert_eq!((world.memory_of("box"), world.sandbox("box").status.restarts), (None, 0));

    world.must(stop("box"));
    world.hear("box", ReportedState::Absent);
    let machine = world.volume("box.machine");
    assert_eq!((machine.pin, machine.head), (None, None), "only saved memory is uploaded");
}

#[test]
fn a_drain_lets_a_save_finish_and_a_late_resume_restores_it() {
    let mut world = vm_cluster();
    world.launch(with_image(with_home("box")));
    world.must(suspend("box"));
    world.must(drain("a1", false));
    world.run_housekeeping();
    world.must(resume("box"));
    assert_eq!(world.sandbox("box").status.phase_name(), "SUSPENDED");
    world.save("box", "k1");
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a2".into(), Some("k1".into())));
}

#[test]
fn a_machine_that_cannot_be_saved_stays_frozen_and_reports_why() {
    let mut world = vm_cluster();
    world.launch(with_image(with_home("box")));
    world.must(suspend("box"));
    let failed = || ReportedState::SaveFailed { reason: "cannot save the memory: disk full".into() };
    let mut resumed = world.clone();
    resumed.must(resume("box"));
    resumed.hear("box", failed());
    assert_eq!(resumed.sandbox("box").status.phase_name(), "RUNNING");

    world.hear("box", failed());
    world.hear("box", failed());
    assert_eq!(
        world.sandbox("box").status.reason,
        "suspended by the caller; cannot save the memory: disk full"
    );
    world.must(resume("box"));
    assert_eq!(
        (world.sandbox("box").status.phase_name(), world.sandbox("box").status.generation),
        ("RUNNING", 1)
    );
}

#[test]
fn memory_is_placed_only_on_its_kind_of_machine() {
    let mut world = with_saved_box();
    world.must(Command::RegisterAgent(Box::new(vm_agent("a1", "q10"))));
    let mut other = world.clone();
    other.must(resume("box"));
    assert_eq!(other.place_of("box"), "ALLOCATED a2");

    world.must(Command::RegisterAgent(Box::new(vm_agent("a2", "q10"))));
    let why = world.rejects(resume("box"));
    assert!(why.contains("saved on q7") && why.contains("start box --cold"), "{why}");
    world.must(start_cold("box"));
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a1".into(), None));
    assert_eq!(world.volume("box.home").head.unwrap().name, "box.home-k1");
    assert_eq!(world.volume("box.machine").head, None);
}

#[test]
fn a_failed_restore_keeps_the_memory_unless_it_is_lost() {
    let mut world = with_saved_box();
    world.must(resume("box"));
    world.hear("box", ReportedState::StartFailed { reason: "the store is down".into() });
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("FAILED -".into(), Some("k1".into())));
    world.must(resume("box"));
    world.hear("box", ReportedState::MemoryLost { reason: "the image is damaged".into() });
    assert!(world.sandbox("box").status.reason.starts_with("the image is damaged; `sandkeeper start`"));
    world.must(start("box"));
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a1".into(), None));
}

#[test]
fn changing_the_disks_or_the_environment_discards_the_memory() {
    let unpin = about_volume(VolumeCommand::Unpin(volume_name("box.home")));
    for command in [stop("box"), set_env("box", "K", "v"), unpin] {
        let mut world = vm_cluster();
        world.launch(with_image(with_home("box")));
        world.must(suspend("box"));
        world.hear("box", saved("k1"));
        world.must(command);
        assert_eq!((world.sandbox("box").status.phase_name(), world.memory_of("box")), ("STOPPED", None));
        assert_eq!(world.volume("box.machine").pin, None);
    }
    let mut world = with_saved_box();
    let resize = VolumeCommand::Resize { name: volume_name("box.home"), size_bytes: 6 * GIB };
    assert!(world.rejects(about_volume(resize)).contains("stop box first"));
    assert!(world.rejects(create_snapshot("s", "box.machine", None)).contains("the cluster manages it"));
}

#[test]
fn a_fork_has_the_memory_only_if_all_of_it_is_in_the_store() {
    let mut world = with_saved_box();
    world.must(fork("box", "twin"));
    assert_eq!(world.memory_of("twin"), Some("k1".into()));
    assert_eq!(world.volume("twin.machine").head, world.volume("box.machine").head);
    assert!(world.volume("twin.home").vm_written.is_some());

    world.must(resume("box"));
    world.hear("box", running());
    world.must(fork("box", "cold"));
    assert_eq!((world.memory_of("cold"), world.volume("cold.machine").head), (None, None));
}

#[test]
fn a_fork_suspends_its_source_and_resumes_it_in_its_own_entry() {
    let mut world = vm_cluster();
    world.launch(with_image(with_home("box")));
    let copy = || fork_step("box", "twin", Some(ForkMemory::Copy));
    assert!(world.rejects(copy()).contains("before its memory was copied"));
    world.must(fork_step("box", "twin", Some(ForkMemory::Save)));
    world.save("box", "k1");
    let mut kept = world.clone();
    world.must(copy());
    assert_eq!((world.place_of("box"), world.memory_of("twin")), ("ALLOCATED a1".into(), Some("k1".into())));

    kept.must(suspend("box"));
    kept.must(copy());
    assert!(kept.sandbox("box").status.is_saved(), "a caller has suspended it meanwhile");
}

#[test]
fn a_machine_that_is_paused_at_its_expiry_survives_a_failed_restore() {
    let mut world = vm_cluster();
    let mut create = with_image(with_home("box"));
    let on_expiry = Some(ExpiryPolicy::new(IdleAction::Suspend, 50 * SECOND));
    create.spec.template_mut().options = SandboxOptions { on_expiry, ..SandboxOptions::default() }.stored();
    world.launch(create);
    world.must(suspend("box"));
    world.save("box", "k1");
    let mut forked = world.clone();
    forked.must(fork_step("box", "twin", None));
    assert!(forked.sandbox("twin").status.expire_time.is_some(), "a fork does not inherit the retention");

    world.must(resume("box"));
    world.hear("box", ReportedState::StartFailed { reason: "the store is down".into() });
    world.now = world.now.plus(51 * SECOND);
    world.run_housekeeping();
    let status = world.sandbox("box").status.clone();
    assert_eq!(
        (status.is_saved(), status.expire_time, world.memory_of("box")),
        (true, None, Some("k1".into()))
    );
}

#[test]
fn a_stopped_fork_keeps_its_memory_for_further_forks() {
    let fork_with = |source, new, change: fn(&mut Fork)| {
        let mut command = fork_step(source, new, None);
        if let Command::ForkSandbox { fork, .. } = &mut command {
            change(fork);
        }
        command
    };
    let mut world = with_saved_box();
    world.must(fork_with("box", "image", |fork| fork.stopped = Some(())));
    let image = world.sandbox("image");
    assert_eq!((image.status.phase_name(), image.status.generation), ("SUSPENDED", 0));

    world.must(fork_with("image", "copy", |fork| fork.envs = Some([("A", "b")].into())));
    let copy = world.sandbox("copy");
    assert_eq!((copy.status.phase, copy.spec.template.envs.get("A")), (Phase::Allocated, Some("b")));
    assert_eq!(world.memory_of("copy"), Some("k1".into()));

    world.must(stop("image"));
    world.must(fork_with("image", "files", |fork| fork.stopped = Some(())));
    assert_eq!((world.sandbox("files").status.phase_name(), world.memory_of("files")), ("STOPPED", None));
}

#[test]
fn a_drain_moves_a_running_machine_with_its_memory_if_another_agent_can_restore_it() {
    let mut world = vm_cluster();
    world.launch(with_image(with_home("box")));
    world.must(drain("a1", false));
    let mut upgraded = world.clone();
    world.run_housekeeping();
    let mut full = world.clone();
    world.save("box", "k1");
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a2".into(), Some("k1".into())));
    world.must(Command::UncordonAgent(agent_id("a1")));
    world.must(drain("a2", false));
    world.run_housekeeping();
    assert_eq!(world.memory_of("box"), Some("k1".into()), "a restore is waited for");

    upgraded.must(Command::RegisterAgent(Box::new(vm_agent("a2", "q10"))));
    upgraded.run_housekeeping();
    assert_eq!(upgraded.place_of("box"), "PENDING a1", "it restarts");

    full.hear("box", ReportedState::SaveFailed { reason: "disk full".into() });
    full.run_housekeeping();
    assert_eq!(full.place_of("box"), "RUNNING a1");
    full.now = full.now.plus(31 * SECOND);
    full.run_housekeeping();
    full.save("box", "k1");
    assert_eq!((full.place_of("box"), full.memory_of("box")), ("ALLOCATED a2".into(), Some("k1".into())));
}

#[test]
fn a_drain_restarts_a_machine_if_the_other_agent_lacks_one_of_its_agents_cpu_levels() {
    let mut world = vm_cluster();
    let mut newer = vm_agent("a1", "q7");
    newer.capabilities.as_mut().unwrap().features.insert("machine=q7-v3".into());
    world.must(Command::RegisterAgent(Box::new(newer)));
    world.launch(with_image(with_home("box")));
    world.must(drain("a1", false));
    world.run_housekeeping();
    assert_eq!(world.place_of("box"), "PENDING a1");
}

#[test]
fn memory_outlasts_an_agent_that_was_lost_before_it_began_the_restore() {
    let mut world = with_saved_box();
    world.must(resume("box"));
    world.must(lose("a1"));
    world.must(Command::RegisterAgent(Box::new(vm_agent("a1", "q7"))));
    world.hear("box", ReportedState::Absent);
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a1".into(), Some("k1".into())));
}

#[test]
fn a_restored_backup_keeps_only_memory_whose_disks_were_in_the_store() {
    let mut world = with_saved_box();
    world.launch(with_image(with_home("late")));
    world.must(suspend("late"));
    world.hear("late", saved("k2"));
    world.upload("late.machine", "m2");
    world.must(Command::RestoreCluster { cluster_id: Uuid::from_u128(2) });
    assert_eq!((world.memory_of("box"), world.memory_of("late")), (Some("k1".into()), None));
    assert_eq!(world.sandbox("late").status.phase_name(), "STOPPED");
}

#[test]
fn volumes_written_by_a_vm_are_rejected_for_containers() {
    let mut world = cluster();
    world.must(Command::RegisterAgent(Box::new(vm_agent("a0", "q7"))));
    world.must(create_volume("data", None, None));
    let container = |volume| with_image(with_mount("box", volume, "/data"));
    let mut other = world.clone();
    other.launch(container("data"));
    assert_eq!((other.place_of("box"), other.volume("data").vm_written), ("RUNNING a1".into(), None));

    world.launch(CreateSandbox { labels: [(RUNTIME_CLASS_LABEL, "qemu")].into(), ..container("data") });
    assert_eq!(world.place_of("box"), "RUNNING a0");
    world.must(terminate(by_name("box")));
    world.hear("box", ReportedState::Absent);
    world.upload("data", "c1");
    world.must(create_snapshot("snap", "data", None));
    world.must(create_volume("copy", None, Some("snap")));
    let home = Some(OwnedVolume { size_bytes: None, from: Some(label("snap")) });
    let from_snapshot = with_volumes("box", VolumeRequests { home, ..VolumeRequests::default() });
    for (create, what) in [
        (container("data"), "volume data"),
        (container("copy"), "volume copy"),
        (from_snapshot, "snapshot snap"),
    ] {
        let why = world.rejects(make(create));
        assert!(why.contains(&format!("{what} was written by a virtual machine")), "{why}");
    }
}

#[test]
fn a_machine_that_cannot_boot_marks_no_volume() {
    let mut create = with_image(with_home("box"));
    create.spec.template_mut().resources.memory_bytes = 64 << 20;
    assert!(vm_cluster().rejects(make(create)).contains("at least 128 MiB"));
}

#[test]
fn an_older_cluster_has_no_machine_volumes() {
    let mut world = World::of_version(JOBS_SINCE);
    world.must(Command::RegisterAgent(Box::new(vm_agent("a1", "q7"))));
    assert!(world.rejects(make(with_image(with_home("box")))).starts_with("NO_CAPACITY"));
    world.launch(with_image(create("plain")));
    assert!(world.rejects(start_cold("plain")).contains("version 10"));
}

#[test]
fn a_resume_that_waits_in_vain_keeps_the_saved_memory() {
    let mut world = with_saved_box();
    for id in ["a1", "a2"] {
        world.must(drain(id, false));
    }
    for is_withdrawn in [false, true] {
        world.must(Command::StartSandbox {
            target: by_name("box"),
            mode: Some(StartMode::Resume),
            queue: Some(SECOND),
            wait: false,
        });
        assert_eq!(world.sandbox("box").status.phase, Phase::Pending);
        if is_withdrawn {
            world.must(suspend("box"));
        } else {
            world.now = world.now.plus(2 * SECOND);
            world.run_housekeeping();
        }
        assert_eq!(
            (world.sandbox("box").status.phase_name(), world.memory_of("box")),
            ("SUSPENDED", Some("k1".into()))
        );
    }
}

#[test]
fn a_container_that_saves_its_memory_gets_an_unmarked_machine_volume() {
    let mut world = cluster();
    let mut create = with_image(create("box"));
    create.spec.template_mut().options =
        SandboxOptions { save_memory: Some(()), ..SandboxOptions::default() }.stored();
    assert!(world.rejects(make(create.clone())).contains("--allow-save-memory"));

    let mut agent = AgentSpec { networks: vec![NetworkMode::Bridge], ..volume_agent("a2", 4) };
    let features = [Capabilities::FREEZE, Capabilities::SAVE_MEMORY, "machine=q7"];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    world.must(Command::RegisterAgent(Box::new(agent)));
    world.launch(create);
    assert!(!world.sandbox("box").spec.template.has_vm_volumes());
    world.must(suspend("box"));
    world.save("box", "k1");
    assert_eq!(world.state.agent(&agent_id("a2")).unwrap().allocated, Capacity::default());
    world.must(resume("box"));
    assert_eq!((world.place_of("box"), world.memory_of("box")), ("ALLOCATED a2".into(), Some("k1".into())));
}

#[test]
fn a_rejected_batch_undoes_the_machine_volumes_of_its_containers() {
    let mut world = cluster();
    let mut agent = AgentSpec { networks: vec![NetworkMode::Bridge], ..volume_agent("a2", 1) };
    let features = [Capabilities::FREEZE, Capabilities::SAVE_MEMORY, "machine=q7"];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    world.must(Command::RegisterAgent(Box::new(agent)));
    let creates = ["first", "second"].map(|name| {
        let mut create = with_image(create(name));
        create.spec.template_mut().options =
            SandboxOptions { save_memory: Some(()), ..SandboxOptions::default() }.stored();
        create
    });
    assert!(world.rejects(Command::CreateSandboxes(creates.into())).starts_with("NO_CAPACITY"));
    assert_eq!(world.state.volume_count(), 0);
}
