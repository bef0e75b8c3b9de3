//! Suspend, resume and idle policies.

use super::*;

#[test]
fn a_suspended_sandbox_keeps_its_allocation_and_its_expiry() {
    let mut world = cluster(1);
    world.created(CreateSandbox { expiry: Some(Expiry::After(100 * SECOND)), ..create("web") });
    assert!(world.rejection(Command::SuspendSandbox(by_name("web"))).contains("it is ALLOCATED"));
    world.settle();
    for (command, phase) in
        [(Command::SuspendSandbox as fn(_) -> _, "SUSPENDED"), (Command::ResumeSandbox, "RUNNING")]
    {
        world.must(command(by_name("web")));
        let revision = world.state.revision();
        world.must(command(by_name("web")));
        assert_eq!((world.named("web").status.phase_name(), world.state.revision()), (phase, revision));
    }
    world.must(Command::SuspendSandbox(by_name("web")));
    assert_eq!((world.state.count_suspended(), world.state.capacity().free.slots), (1, 0));

    world.must(Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) });
    assert_eq!(world.named("web").status.phase_name(), "LOST");
    world.must(Command::RegisterAgent(Box::new(capable_agent("a1", 1))));
    world.report_all(Phase::Lost, &running());
    assert_eq!(world.named("web").status.phase_name(), "SUSPENDED");

    let mut reset = world.clone();
    reset.must(Command::ResetSandbox(by_name("web")));
    assert_eq!(reset.named("web").status.suspension, None);
    world.wait(101);
    world.settle();
    assert_eq!((world.state.sandbox_count(), world.state.count_suspended()), (0, 0));
}

#[test]
fn an_idle_report_applies_the_policy_of_an_owned_sandbox() {
    let mut world = cluster(10);
    let mut spec = spec("serve");
    spec.instance.template =
        SharedSpec { options: idle(IdleAction::Stop).stored(), ..SharedSpec::default() }.into();
    world.must(define("py", spec, 2, 2));
    world.settle();
    world.created(from("py", "claimed"));
    for (text, options) in [("plain", SandboxOptions::default()), ("sleepy", idle(IdleAction::Suspend))] {
        let mut create = with_options(create(text), options);
        create.spec.request_id = text.parse().unwrap();
        world.created(create);
    }
    world.settle();
    world.report_all(Phase::Running, &ReportedState::Idle);
    let phases = ["claimed", "plain", "sleepy"].map(|text| world.named(text).status.phase_name());
    assert_eq!((phases, world.pool("py").ready), (["STOPPING", "RUNNING", "SUSPENDED"], 2));
    assert_eq!(world.named("sleepy").status.reason, "idle for 1m 30s");
}

#[test]
fn an_agent_without_the_capability_gets_no_such_work() {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(AgentSpec { capabilities: None, ..capable_agent("a1", 10) })));
    let setuid = SandboxOptions { allow_setuid: true, ..SandboxOptions::default() };
    let closed = SandboxOptions { egress: Some(Vec::new()), ..SandboxOptions::default() };
    for options in [setuid, closed, idle(IdleAction::Stop)] {
        assert!(
            world.rejection(request(with_options(create("web"), options)).command).starts_with("NO_CAPACITY")
        );
    }
    world.created(create("web"));
    world.must(define("py", spec("serve"), 1, 1));
    world.settle();
    assert!(world.rejection(Command::SuspendSandbox(by_name("web"))).contains("lacks the capability"));
    let sleepy = with_options(from("py", "sleepy"), idle(IdleAction::Suspend));
    assert!(world.rejection(request(sleepy).command).starts_with("NO_CAPACITY"));
}

#[test]
fn an_explicit_suspend_or_stop_overrides_an_idle_timeout() {
    let stop = Command::StopSandbox { target: by_name("a"), grace: None };
    for (action, command) in
        [(IdleAction::Suspend, Command::SuspendSandbox(by_name("a"))), (IdleAction::Stop, stop)]
    {
        let mut world = cluster(1);
        world.must(Command::CreateSandbox(Box::new(with_options(create("a"), idle(action)))));
        world.settle();
        world.must(report(&world.named("a"), ReportedState::Idle));
        world.report_all(Phase::Stopping, &ReportedState::Absent);
        let asleep = world.named("a").status.clone();
        world.must(command);
        let now = world.named("a").status.clone();
        assert_eq!((asleep.idle_timed_out(), now.idle_timed_out()), (true, false));
        assert_eq!(asleep.phase_name(), now.phase_name());
    }
}

#[test]
fn a_resumed_sandbox_is_not_idle_before_its_timeout_has_passed_again() {
    let mut world = cluster(1);
    world.created(with_options(create("web"), idle(IdleAction::Suspend)));
    world.settle();
    let phase_after_report = |world: &mut World| {
        world.must(report(&world.named("web"), ReportedState::Idle));
        world.named("web").status.phase_name()
    };
    assert_eq!(phase_after_report(&mut world), "SUSPENDED");
    world.must(Command::ResumeSandbox(by_name("web")));
    let chunks = world.state.snapshot_chunks().map(Ok::<_, !>);
    assert!(State::from_snapshot_chunks(chunks).unwrap() == world.state);
    assert_eq!(phase_after_report(&mut world), "RUNNING");
    world.wait(89);
    assert_eq!(phase_after_report(&mut world), "RUNNING");
    world.wait(3);
    assert_eq!(phase_after_report(&mut world), "SUSPENDED");
}
