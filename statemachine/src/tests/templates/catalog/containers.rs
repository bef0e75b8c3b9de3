//! Resizes, mounted images, and forks of containers without a disk.

use super::*;

fn with_containers() -> World {
    let mut agent = capable_agent("a1", 8);
    let features = [
        Capabilities::CLUSTER_IMAGES,
        Capabilities::RESIZE,
        Capabilities::IMAGE_MOUNTS,
        Capabilities::COMMIT,
    ];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    let mut world = with_store();
    world.must(Command::RegisterAgent(Box::new(agent)));
    world.push_image("app", &[1, 2]);
    world
}

fn launch(world: &mut World, name: &str, cpu_millis: u64) {
    let mut create = of_image(name, "app");
    create.spec.template_mut().resources = Resources { cpu_millis, memory_bytes: 100 };
    world.created(create);
    world.settle();
}

fn resize(name: &str, cpu_millis: u64, memory_bytes: u64) -> Command {
    let resources = Some(Resources { cpu_millis, memory_bytes });
    Command::UpdateSandbox {
        target: by_name(name),
        update: SandboxUpdate { resources, ..SandboxUpdate::default() },
    }
}

/// The CPU and memory that are allocated on the agent, and the CPU that the namespace uses.
fn totals(world: &World) -> [u64; 3] {
    let allocated = world.state.agent(&agent_id("a1")).unwrap().allocated;
    assert!(reloaded(&world.state) == world.state);
    [allocated.cpu_millis, allocated.memory_bytes, world.state.usage(&label("default")).cpu_millis]
}

#[test]
fn a_resize_changes_the_allocation_in_one_event() {
    let mut world = with_containers();
    launch(&mut world, "box", 1_000);
    launch(&mut world, "other", 3_000);
    let before = world.state.revision();
    world.must(resize("box", 5_000, 0));
    world.must(resize("box", 5_000, 100));
    assert_eq!((world.state.revision(), totals(&world)), (before + 1, [8_000, 200, 8_000]));
    assert!(world.rejection(resize("box", 5_001, 0)).contains("at most 5000m of CPU"));
    assert!(world.rejection(resize("box", 0, 7_901)).contains("of memory for it"));
    world.must(resize("other", 500, 50));
    assert_eq!((totals(&world), world.named("other").status.generation), ([5_500, 150, 5_500], 1));
    world.must(terminate(by_name("box")));
    world.settle();
    assert_eq!(totals(&world), [500, 50, 500]);
}

#[test]
fn a_resize_stays_within_the_quota() {
    let mut world = with_containers();
    launch(&mut world, "box", 1_000);
    let change = QuotaChange { cpu_millis: Some(Some(2_000)), ..QuotaChange::default() };
    world.must(Command::Access(AccessCommand::SetQuota { namespace: label("default"), change }.into()));
    assert!(world.rejection(resize("box", 2_001, 0)).starts_with("QUOTA_EXCEEDED"));
    world.must(resize("box", 2_000, 0));
}

#[test]
fn an_agent_that_cannot_resize_needs_a_stop() {
    let mut world = with_containers();
    world.must(builder("a1"));
    launch(&mut world, "box", 1_000);
    assert!(world.rejection(resize("box", 2_000, 0)).contains("create another sandbox"));
    world.must(Command::StopSandbox { target: by_name("box"), grace: None });
    assert!(world.rejection(resize("box", 2_000, 0)).contains("it is STOPPING"));
    world.report_all(Phase::Stopping, &ReportedState::Absent);
    world.must(resize("box", 2_000, 0));
    world.must(Command::StartSandbox { target: by_name("box"), wait: false, mode: None, queue: None });
    assert_eq!(totals(&world), [2_000, 100, 2_000]);
}

#[test]
fn a_mounted_image_lasts_as_long_as_its_sandbox() {
    let mut world = with_containers();
    let image_mounts = Some(vec![ImageMount::parse("data:/mnt").unwrap()]);
    let options = SandboxOptions { image_mounts, ..SandboxOptions::default() };
    let create = with_options(of_image("box", "app"), options);
    let missing = world.rejection(Command::CreateSandbox(Box::new(create.clone())));
    assert!(missing.starts_with("IMAGE_NOT_FOUND"), "{missing}");
    world.push_image("data", &[3, 4]);
    world.created(create);
    world.must(untag("data"));
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2, 3, 4]);
    let agent = &world.state.agent(&agent_id("a1")).unwrap().spec;
    assert!(world.state.agent_needs_blob(agent, &label("default"), digest(4)));
    assert!(reloaded(&world.state) == world.state);
    world.must(terminate(by_name("box")));
    world.settle();
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2]);
}

#[test]
fn a_fork_runs_the_committed_image_and_keeps_it() {
    let fork = |image| {
        let fork = Fork {
            name: label("copy"),
            request_id: "none".parse().unwrap(),
            memory: None,
            stopped: None,
            envs: None,
            queue: None,
            files_only: None,
            image,
            ttl: None,
            wait: None,
        };
        Command::ForkSandbox { target: by_name("box"), fork: Box::new(fork) }
    };
    let mut world = with_containers();
    launch(&mut world, "box", 1_000);
    let mut older = world.clone();
    older.must(builder("a1"));
    assert!(older.rejection(fork(None)).contains("lacks the capability \"commit\""));

    assert!(world.rejection(fork(Some(content(&[5, 2, 6])))).starts_with("BLOB_NOT_FOUND"));
    world.upload_blobs(&[5, 6]);
    world.must(fork(Some(content(&[5, 2, 6]))));
    assert_eq!(world.named("copy").spec.template.cluster_image.as_ref().unwrap().digest, digest(5));
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2, 5, 6]);
    world.must(terminate(by_name("copy")));
    world.settle();
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2]);
}
