//! How the leader fills, shrinks and replaces warm pools.

use super::*;

#[test]
fn a_pool_grows_with_its_claims_and_shrinks_back() {
    let mut world = cluster(30);
    world.must(define("py", spec("serve"), 2, 5));
    world.settle();
    for (claims, ready) in [(1, 2), (2, 3), (6, 5)] {
        for index in 0..claims {
            world.created(from("py", &format!("s-{claims}-{index}")));
        }
        world.settle();
        assert_eq!(world.pool("py").ready, ready);
    }
    assert!(
        world.state.next_deadline().is_some_and(|due| due > world.now && due <= world.now.plus(30 * SECOND))
    );
    world.wait(60);
    world.settle();
    assert_eq!((world.pool("py").ready, world.state.sandbox_count()), (2, 11));
    assert_eq!(world.state.next_deadline(), None);
}

#[test]
fn a_new_specification_replaces_the_instances_and_a_delete_removes_them() {
    let mut world = cluster(10);
    world.must(define("py", spec("old"), 2, 2));
    world.settle();
    let before = world.in_phase(Phase::Running);
    world.must(update("py", Some(TemplateSpec { ttl: Some(3_600 * SECOND), ..spec("old") }), None));
    world.settle();
    assert_eq!(world.in_phase(Phase::Running), before, "a TTL applies only from the claim on");

    world.must(update("py", Some(spec("new")), Some(3)));
    world.settle();
    assert_eq!(world.created(from("py", "mine")).spec.template.command, ["new"]);
    world.settle();
    let after = world.in_phase(Phase::Running);
    assert!(after.len() == 4 && after.iter().all(|one| one.spec.template.command == ["new"]));
    world.must(about("py", TemplateAction::Delete));
    world.settle();
    assert_eq!(world.state.sandboxes().collect::<Vec<_>>(), [&world.named("mine")]);
}

#[test]
fn a_broken_template_backs_off_and_reports_why() {
    let mut world = cluster(10);
    world.must(define("py", spec("missing"), 3, 3));
    let failed = ReportedState::StartFailed { reason: "no such program".into() };
    for (failures, started, pause) in [(1, 3, 1), (2, 1, 2), (3, 1, 4)] {
        world.run_housekeeping();
        assert_eq!(world.report_all(Phase::Allocated, &failed), started);
        let pool = world.pool("py");
        assert_eq!((pool.failures, &*pool.problem), (failures, "a warm instance failed: no such program"));
        assert_eq!((world.run_housekeeping(), world.state.next_deadline()), (0, pool.retry_at));
        world.wait(pause);
        world.now = world.now.plus(1_000);
    }
    world.must(update("py", Some(spec("serve")), None));
    world.settle();
    assert_eq!(world.pool("py"), PoolStatus { target: 3, ready: 3, ..PoolStatus::default() });

    let exited = ReportedState::Exited {
        exit_code: Some(0),
        reason: "exited".into(),
        expired: false,
        lease_over: false,
    };
    world.report_all(Phase::Running, &exited);
    world.settle();
    assert_eq!((world.state.sandbox_count(), world.pool("py").failures), (0, 1));

    // A claim of a later instance ends the series.
    world.wait(2);
    world.settle();
    world.created(from("py", "mine"));
    assert_eq!(world.pool("py").failures, 0);
}

#[test]
fn instances_count_towards_the_quota() {
    let mut world = cluster(10);
    let limit = |count| {
        let change = QuotaChange { sandboxes: Some(Some(count)), ..QuotaChange::default() };
        Command::Access(Box::new(AccessCommand::SetQuota { namespace: Label::default_name(), change }))
    };
    world.must(limit(2));
    world.must(define("py", spec("serve"), 3, 3));
    world.settle();
    assert!(world.pool("py").ready == 2 && world.pool("py").problem.contains("quota exceeded"));
    assert!(world.created(from("py", "mine")).spec.template.is_claimed());
    world.must(limit(4));
    world.settle();
    assert_eq!(world.pool("py"), PoolStatus { target: 3, ready: 3, ..PoolStatus::default() });
}

#[test]
fn instances_are_evicted_for_a_create_and_do_not_take_its_capacity_back() {
    let sized = |memory_bytes| SharedSpec {
        resources: Resources { cpu_millis: 0, memory_bytes },
        ..SharedSpec::default()
    };
    let with_memory = |text: &str, bytes| {
        let mut create = create(text);
        (create.spec.template, create.spec.request_id) = (sized(bytes).into(), text.parse().unwrap());
        create
    };
    let mut world = cluster(10);
    let mut spec = spec("serve");
    spec.instance.template = sized(2_000).into();
    world.must(define("py", spec, 4, 4));
    world.settle();
    assert!(world.rejection(request(with_memory("huge", 9_000)).command).starts_with("NO_CAPACITY"));

    assert_eq!(world.created(with_memory("big", 4_000)).status.phase, Phase::Pending);
    let victims = world.in_phase(Phase::Terminating);
    assert_eq!(victims.len(), 2);
    world.must(report(&victims[0], ReportedState::Absent));
    assert_eq!(
        world.run_housekeeping(),
        0,
        "the freed memory would fit an instance, and is kept for the create"
    );
    world.settle();
    assert_eq!(world.named("big").status.phase, Phase::Running);
    assert!(world.pool("py").ready == 2 && world.pool("py").problem.contains("insufficient free memory"));

    // A stopped sandbox gets its capacity back too.
    world.must(Command::StopSandbox { target: by_name("big"), grace: None });
    world.report_all(Phase::Stopping, &ReportedState::Absent);
    world.settle();
    assert_eq!(world.pool("py").ready, 4);
    world.must(Command::StartSandbox { target: by_name("big"), wait: false, mode: None, queue: None });
    world.settle();
    assert_eq!((world.named("big").status.phase, world.pool("py").ready), (Phase::Running, 2));
}

#[test]
fn a_drain_moves_the_pool_and_a_sandbox_into_a_full_fleet() {
    let mut world = cluster(2);
    world.created(CreateSandbox { failure_policy: FailurePolicy::AutoRecreate, ..create("service") });
    world.must(Command::RegisterAgent(Box::new(capable_agent("a2", 2))));
    world.must(define("py", spec("serve"), 3, 3));
    world.settle();
    world.must(Command::DrainAgent {
        agent: agent_id("a1"),
        reason: String::new(),
        deadline: None,
        terminate: false,
    });
    world.run_housekeeping();
    assert_eq!(world.named("service").status.generation, 1, "it runs until its new capacity is free");
    world.report_all(Phase::Terminating, &ReportedState::Absent);
    world.run_housekeeping();
    world.must(report(&world.named("service"), ReportedState::Absent));
    world.settle();
    assert_eq!(world.state.held_by(&agent_id("a1")).count(), 0);
    assert_eq!((world.named("service").status.phase, world.pool("py").ready), (Phase::Running, 1));
}
