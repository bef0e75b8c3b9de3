//! Creates from a template.

use super::*;

fn with_pool(spec: TemplateSpec, min: u32) -> World {
    let mut world = cluster(10);
    world.must(define("py", spec, min, min));
    world.settle();
    world
}

fn start_of(sandbox: &Sandbox) -> TemplateStart {
    sandbox.spec.template.origin.as_ref().unwrap().start
}

#[test]
fn a_claim_is_one_event_and_its_retry_gets_the_same_instance() {
    let mut world = with_pool(TemplateSpec { ttl: Some(100 * SECOND), ..spec("serve") }, 2);
    let instances = world.in_phase(Phase::Running);
    assert!(instances.iter().all(|one| one.status.expire_time.is_none() && one.status.labels.is_empty()));
    world.wait(1_000);
    let mut create = CreateSandbox { labels: [("user", "b")].into(), ..from("py", "mine") };
    create.spec.template_mut().envs = [("B", "caller")].into();
    let (_, entry) = world.run(&request(create.clone()));
    assert_eq!(entry.events.len(), 1);

    let mine = world.named("mine");
    let before = instances.iter().find(|one| one.id == mine.id).expect("it keeps its id");
    assert!(world.state.sandbox_named(&before.spec.name).is_none());
    assert_eq!((mine.status.phase, start_of(&mine)), (Phase::Running, TemplateStart::Claimed));
    assert_eq!(mine.status.labels, [("team", "a"), ("user", "b")].into());
    assert_eq!(mine.spec.template.envs, [("A", "template"), ("B", "caller")].into());
    assert_eq!(mine.status.expire_time, Some(world.now.plus(100 * SECOND)));

    // The request is remembered for as long as its sandbox exists.
    world.wait(90);
    world.settle();
    assert_eq!(world.created(create).id, mine.id);
    assert_eq!((world.pool("py").ready, world.state.template(&name("py")).unwrap().hits), (2, 1));
}

#[test]
fn a_create_starts_cold_if_no_instance_matches() {
    let mut world = with_pool(spec("serve"), 1);
    let mut larger = from("py", "larger");
    larger.spec.template_mut().resources.memory_bytes = 100;
    let closed =
        with_options(from("py", "closed"), SandboxOptions { egress: Some(Vec::new()), ..Default::default() });
    let home = VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() };
    let with_home = CreateSandbox { volumes: Some(Box::new(home)), ..from("py", "with-home") };
    for create in [larger, closed, with_home] {
        let sandbox = world.created(create);
        assert_eq!((sandbox.status.phase, start_of(&sandbox)), (Phase::Allocated, TemplateStart::Customized));
        assert_eq!(sandbox.spec.template.command, ["serve"]);
    }
    assert_eq!(world.named("larger").spec.template.resources.memory_bytes, 100);
    assert_eq!(world.named("closed").spec.template.network.mode, Some(NetworkMode::Bridge));
    assert_eq!(world.named("with-home").spec.template.mounts().len(), 1);

    let sleepy = world.created(with_options(from("py", "sleepy"), idle(IdleAction::Suspend)));
    assert_eq!((start_of(&sleepy), sleepy.idle_policy().is_some()), (TemplateStart::Claimed, true));
    assert_eq!(start_of(&world.created(from("py", "late"))), TemplateStart::Missed);
    let template = world.state.template(&name("py")).unwrap();
    assert_eq!((template.hits, template.misses), (1, 4));
}

#[test]
fn the_home_of_an_instance_follows_its_claim() {
    let mut spec = spec("serve");
    spec.instance.home = Some(OwnedVolume::default());
    let mut world = with_pool(spec, 1);
    // A terminating predecessor of the same name has a newer home.
    let home = VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() };
    world.created(CreateSandbox { volumes: Some(Box::new(home)), ..create("mine") });
    world.must(terminate(by_name("mine")));
    let mine = world.created(from("py", "mine"));
    let home =
        world.state.volume_named(&VolumeName::parse(Label::default_name(), "mine.home").unwrap()).unwrap();
    assert_eq!((home.holder.as_ref(), home.attached), (Some(&mine.id), Some(1)));
    assert_eq!(mine.spec.template.mounts()[0].name(&Label::default_name()), home.name);
}

#[test]
fn the_instances_of_a_backup_are_kept_and_never_claimed() {
    let mut world = with_pool(spec("serve"), 1);
    let old = world.in_phase(Phase::Running).remove(0);
    world.must(Command::RestoreCluster { cluster_id: uuid::Uuid::from_u128(0xc2) });
    assert_eq!(start_of(&world.created(from("py", "mine"))), TemplateStart::Missed);
    assert_eq!(world.run_housekeeping(), 0);
    world.must(Command::ConfirmRestore);
    world.settle();
    let kept = world.state.sandbox(&old.id).unwrap();
    assert_eq!((kept.status.phase, kept.spec.template.is_warm()), (Phase::Running, false));
    assert_eq!(kept.status.labels, [("restored-instance-of", "py")].into());
    assert_eq!(world.pool("py").ready, 1);
}

#[test]
fn a_home_inherits_the_settings_that_the_create_omits() {
    let mut spec = spec("serve");
    spec.instance.home = Some(OwnedVolume { size_bytes: Some(1 << 30), from: None });
    let mut world = with_pool(spec, 1);
    let home = VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() };
    let mine = world.created(CreateSandbox { volumes: Some(Box::new(home)), ..from("py", "mine") });
    assert_eq!(start_of(&mine), TemplateStart::Claimed);
}

#[test]
fn grants_hold_for_updates_of_a_template() {
    let mut world = cluster(10);
    let credential = Credential::Certificate { identity: "user/a".into(), enrolled: START };
    let namespace = Some(Label::default_name());
    let user = Principal {
        name: "a".into(),
        credential,
        role: Role::User,
        namespace,
        grants: Grants::default(),
        on_behalf_of: None,
        subject: None,
        acts_for: None,
    };
    let call = |world: &mut World, command| {
        world.run(&Request { actor: Actor::Principal(user.clone().into()), id: None, command }).0
    };
    call(&mut world, define("own", spec("serve"), 0, 0)).unwrap();
    world.must(update("own", Some(spec("changed by an admin")), None));
    let isolation = world.state.template(&name("own")).unwrap().spec.instance.template.isolation;
    assert_eq!(isolation, Some(Isolation::RuntimeAndNetwork));

    let mut on_host = spec("serve");
    std::sync::Arc::make_mut(&mut on_host.instance.template).network.mode = Some(NetworkMode::Host);
    world.must(define("host", on_host, 1, 1));
    world.settle();
    for command in [update("host", None, Some(5)), Command::CreateSandbox(Box::new(from("host", "mine")))] {
        assert_eq!(call(&mut world, command).unwrap_err().code(), "PERMISSION_DENIED");
    }
}

#[test]
fn bad_requests_are_rejected_and_change_nothing() {
    let mut world = with_pool(spec("serve"), 1);
    world.created(create("taken"));
    let warm = by_id(&world.in_phase(Phase::Running)[0].id);
    let mut from_snapshot = spec("serve");
    from_snapshot.instance.home = Some(OwnedVolume { size_bytes: None, from: Some(label("gold")) });
    let change = |expected_revision, keep: &[&str], warm_max| {
        let keep_secrets = keep.iter().map(|name| (*name).into()).collect();
        about(
            "py",
            TemplateAction::Update {
                expected_revision,
                spec: Some(spec("x")),
                keep_secrets,
                warm_min: None,
                warm_max,
            },
        )
    };
    let cases = [
        (define("py", spec("x"), 0, 0), "TEMPLATE_EXISTS"),
        (define(&"n".repeat(49), spec("x"), 0, 0), "INVALID: ref.name"),
        (define("new", spec("x"), 0, 1_001), "INVALID: warm_max"),
        (define("new", spec("a\0b"), 0, 0), "INVALID: args"),
        (define("new", from_snapshot, 0, 0), "SNAPSHOT_NOT_FOUND"),
        (change(Some(1), &[], None), "REVISION_MOVED"),
        (change(None, &["TOKEN"], None), "INVALID: keep_secret_envs"),
        (change(None, &[], Some(0)), "INVALID: warm_max"),
        (about("other/py", TemplateAction::Delete), "TEMPLATE_NOT_FOUND"),
        (request(from("py", "other/mine")).command, "TEMPLATE_NOT_FOUND"),
        (request(from("py", "taken")).command, "NAME_TAKEN"),
        (Command::CreateSandboxes(vec![from("py", "mine")]), "INVALID: creates[0].template"),
        (Command::ResetSandbox(warm.clone()), "is a warm instance"),
        (Command::SuspendSandbox(warm.clone()), "is a warm instance"),
        (Command::StopSandbox { target: warm, grace: None }, "is a warm instance"),
    ];
    for (command, expected) in cases {
        let text = world.rejection(command);
        assert!(text.contains(expected), "{text}");
    }
    world.must(define(&"n".repeat(48), spec("x"), 1, 1_000));
    world.settle();
    assert_eq!(world.pool(&"n".repeat(48)).ready, 1);
    assert!(World::of_version(7).give(define("py", spec("x"), 0, 0)).is_err());
}
