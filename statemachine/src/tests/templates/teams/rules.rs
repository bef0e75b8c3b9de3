//! Defaults, ceilings and the default quota.

use super::*;

const GIB: u64 = 1 << 30;

fn container(text: &str) -> CreateSandbox {
    let mut create = create(text);
    create.spec.template_mut().image = "debian".into();
    create
}

fn with_disks_and_gvisor() -> World {
    let (mut world, mut agent) = (World::new(), capable_agent("a1", 10));
    let capabilities = agent.capabilities.as_mut().unwrap();
    capabilities.features.insert(Capabilities::DISKS.into());
    capabilities.runtime_classes.insert("gvisor".into());
    world.must(Command::RegisterAgent(Box::new(agent)));
    world
}

#[test]
fn a_first_quota_copies_the_default_and_then_replaces_it() {
    let mut world = cluster(10);
    let memory = |world: &mut World, text| world.created(create(text)).spec.template.resources.memory_bytes;
    world.must(quota("", |_, rules| rules.max.memory_bytes = Some(Some(100))));
    world.must(quota("a", |limits, _| limits.sandboxes = Some(Some(5))));
    world.must(quota("b", |_, rules| rules.max.memory_bytes = Some(None)));
    world.must(quota("d", |limits, _| limits.sandboxes = Some(Some(0))));
    world.must(Command::Access(
        AccessCommand::ChangeQuota { namespace: Some(label("d")), change: None }.into(),
    ));
    world.must(quota("", |_, rules| rules.defaults.memory_bytes = Some(Some(10))));
    assert_eq!(["a/x", "b/x", "c/x", "d/x"].map(|text| memory(&mut world, text)), [100, 0, 10, 10]);
    world.must(make(sized(create("c/y"), 100)));
    assert!(
        world
            .rejection(make(sized(create("c/z"), 101)))
            .contains("maximum memory for a sandbox is 100 bytes")
    );
    assert!(
        world
            .rejection(quota("", |_, rules| rules.max.memory_bytes = Some(Some(9))))
            .contains("must not exceed")
    );
    assert!(
        world
            .rejection(quota("", |_, rules| rules.max.ttl_seconds = Some(Some(u64::MAX))))
            .contains("between")
    );
}

#[test]
fn a_default_disk_counts_as_storage_and_cannot_outgrow_the_maximum() {
    let mut world = with_disks_and_gvisor();
    world.must(quota("a", |limits, rules| {
        (limits.storage_bytes, rules.max.disk_bytes) = (Some(Some(2 * GIB)), Some(Some(GIB)))
    }));
    world.must(make(container("a/x")));
    for (last, code) in [("a/x", "already"), ("a/z", "quota for storage")] {
        assert!(
            world.rejection(Command::CreateSandboxes(["a/y", last].map(container).into())).contains(code)
        );
    }
    let resize =
        VolumeCommand::Resize { name: VolumeName::parse(label("a"), "x.disk").unwrap(), size_bytes: 2 * GIB };
    assert!(world.rejection(Command::Volume(resize.into())).contains("maximum disk"));
    assert_eq!(world.state.usage(&label("a")).storage_bytes, GIB);
}

#[test]
fn the_required_class_cannot_be_avoided() {
    let mut world = with_disks_and_gvisor();
    world.must(quota("a", |_, rules| rules.runtime_class = Some(Some("gvisor".into()))));
    assert_eq!(world.created(container("a/x")).spec.template.runtime_class.as_deref(), Some("gvisor"));
    let labelled = CreateSandbox { labels: [(RUNTIME_CLASS_LABEL, "runc")].into(), ..container("a/y") };
    for create in [labelled, create("a/y")] {
        assert!(world.rejection(make(create)).contains("must have the runtime class gvisor"));
    }
}

#[test]
fn neither_extending_nor_pausing_outlasts_the_maximum_lifetime() {
    let mut world = cluster(2);
    world.must(quota("", |_, rules| {
        (rules.defaults.ttl_seconds, rules.max.ttl_seconds) = (Some(Some(60)), Some(Some(100)))
    }));
    let too_long = CreateSandbox { expiry: Some(Expiry::After(101 * SECOND)), ..create("long") };
    assert!(world.rejection(make(too_long)).contains("maximum lifetime"));
    let on_expiry = Some(ExpiryPolicy::new(IdleAction::Suspend, 500 * SECOND));
    world.must(make(with_options(
        create("paused"),
        SandboxOptions { on_expiry, ..SandboxOptions::default() },
    )));
    world.must(make(create("extended")));
    world.settle();
    world.wait(50);
    let extend = |time| Command::UpdateSandbox {
        target: by_name("extended"),
        update: SandboxUpdate { expire_time: Some(time), ..SandboxUpdate::default() },
    };
    assert!(world.rejection(extend(None)).contains("no limit"));
    world.must(extend(Some(world.now.plus(90 * SECOND))));
    assert_eq!(world.named("extended").status.expire_time, Some(START.plus(101 * SECOND)));
    for (seconds, left) in [(50, (2, 1)), (1, (0, 0))] {
        world.wait(seconds);
        world.settle();
        assert_eq!((world.state.sandbox_count(), world.state.count_suspended()), left);
    }
}

#[test]
fn a_claim_never_gets_an_instance_with_other_limits() {
    let mut world = cluster(10);
    world.must(define("platform/py", spec("python"), 2, 2));
    world.settle();
    let claim = |world: &mut World, text| {
        let spec = world.created(from_platform("py", text)).spec.template.clone();
        (spec.resources.memory_bytes, spec.is_claimed())
    };
    world.must(quota("", |_, rules| rules.max.memory_bytes = Some(Some(100))));
    assert_eq!(claim(&mut world, "a/before-the-refill"), (100, false));
    world.settle();
    world.must(quota("b", |_, rules| rules.max.memory_bytes = Some(Some(50))));
    assert_eq!([claim(&mut world, "a/x"), claim(&mut world, "b/x")], [(100, true), (50, false)]);
}
