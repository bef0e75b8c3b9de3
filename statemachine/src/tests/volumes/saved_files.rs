//! The files on the machine volume of a container outlast its memory.

use super::*;

fn saver(id: &str, is_current: bool) -> Command {
    let mut agent = vm_agent(id, "q7");
    let features = &mut agent.capabilities.as_mut().unwrap().features;
    features.remove(Capabilities::VIRTUAL_MACHINES);
    features.extend([Capabilities::SAVE_MEMORY.into(), Capabilities::RESIZE.into()]);
    features.extend(is_current.then(|| Capabilities::KEEP_FILES.into()));
    Command::RegisterAgent(Box::new(agent))
}

fn with_saved_box() -> World {
    let mut world = cluster();
    world.must(saver("a1", true));
    let mut create = with_image(with_home("box"));
    create.spec.template_mut().options =
        SandboxOptions { save_memory: Some(()), ..Default::default() }.stored();
    create.spec.template_mut().resources.memory_bytes = GIB;
    world.launch(create);
    world.must(suspend("box"));
    world.save("box", "k1");
    world
}

fn has_only_files(world: &World, text: &str) -> bool {
    world.memory_of(text).is_none() && world.volume(&format!("{text}.machine")).head.is_some()
}

#[test]
fn losing_the_memory_keeps_the_files() {
    let keep = Command::StopKeepingFiles { target: by_name("box"), grace: None };
    for command in [start_cold("box"), set_env("box", "K", "v"), keep] {
        let mut world = with_saved_box();
        world.must(command);
        world.must(fork("box", "copy"));
        assert!(has_only_files(&world, "box") && has_only_files(&world, "copy"));
    }
    let reason = String::new;
    for failure in [
        ReportedState::StartFailed { reason: reason() },
        ReportedState::MemoryLost { reason: reason() },
        ReportedState::MemoryConsumed { reason: reason() },
    ] {
        let mut world = with_saved_box();
        world.must(resume("box"));
        world.hear("box", failure);
        world.must(start_cold("box"));
        assert!(has_only_files(&world, "box"));
    }
}

#[test]
fn a_plain_stop_and_a_reset_discard_them() {
    for command in [stop("box"), Command::ResetSandbox(by_name("box"))] {
        let mut world = with_saved_box();
        world.must(resume("box"));
        world.hear("box", running());
        world.must(command);
        world.hear("box", ReportedState::Absent);
        let volume = world.volume("box.machine");
        assert_eq!((volume.has_data(), volume.discarded), (false, None));
    }
}

#[test]
fn an_older_agent_restores_memory_but_gets_no_cold_start() {
    let mut world = with_saved_box();
    world.must(saver("a1", false));
    assert!(world.rejects(start_cold("box")).starts_with("NO_CAPACITY"));
    world.must(resume("box"));
    assert_eq!(world.place_of("box"), "ALLOCATED a1");
    world.hear("box", ReportedState::MemoryLost { reason: String::new() });
    assert!(has_only_files(&world, "box"));
}

#[test]
fn forks_share_a_save_until_their_source_runs() {
    let mut world = with_saved_box();
    world.must(resume("box"));
    world.must(fork_step("box", "early", Some(ForkMemory::Copy)));
    assert_eq!(world.memory_of("early"), Some("k1".into()));
    world.hear("box", running());
    assert!(world.rejects(fork_step("box", "late", Some(ForkMemory::Copy))).contains("try again"));
}

#[test]
fn the_machine_volume_grows_with_the_memory() {
    let mut world = with_saved_box();
    let before = world.volume("box.machine").size_bytes;
    let resources = Some(Resources { cpu_millis: 0, memory_bytes: 3 * GIB });
    world.must(Command::UpdateSandbox {
        target: by_name("box"),
        update: SandboxUpdate { resources, ..Default::default() },
    });
    assert!(world.volume("box.machine").size_bytes >= before + 2 * GIB);
    assert_eq!(world.memory_of("box"), Some("k1".into()));
}

#[test]
fn a_drain_is_no_pause() {
    let mut world = with_saved_box();
    world.must(resume("box"));
    world.hear("box", running());
    let expiry = Some(world.now.plus(9_000 * SECOND));
    let on_expiry = Some(Some(ExpiryPolicy::new(IdleAction::Suspend, 60 * SECOND)));
    let update = SandboxUpdate { expire_time: Some(expiry), on_expiry, ..Default::default() };
    for command in
        [Command::UpdateSandbox { target: by_name("box"), update }, saver("a2", true), drain("a1", false)]
    {
        world.must(command);
    }
    world.run_housekeeping();
    world.save("box", "k2");
    assert_eq!(
        (world.place_of("box"), world.sandbox("box").status.expire_time),
        ("ALLOCATED a2".into(), expiry)
    );
}
