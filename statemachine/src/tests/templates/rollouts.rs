//! How a new specification replaces a warm pool.

use super::*;

/// Gives a full pool of four instances a new command.
fn updated(mut world: World) -> World {
    world.must(define("py", spec("old"), 4, 4));
    world.settle();
    world.must(update("py", Some(spec("new")), None));
    world
}

impl World {
    fn rolls_out(&self) -> bool {
        self.state.is_rolling_out(&name("py"), Revision::MAX)
    }

    /// The command that a create would get now, and whether it would be warm.
    fn next_claim(&self) -> (String, bool) {
        let sandbox = self.clone().created(from("py", "mine"));
        (sandbox.spec.template.command[0].clone(), sandbox.spec.template.is_claimed())
    }
}

#[test]
fn a_pool_is_never_empty_even_in_a_full_cluster_or_quota() {
    let mut limited = cluster(10);
    let change = QuotaChange { sandboxes: Some(Some(4)), ..QuotaChange::default() };
    limited.must(Command::Access(Box::new(AccessCommand::SetQuota {
        namespace: Label::default_name(),
        change,
    })));
    for (world, least) in [(cluster(10), 4), (cluster(5), 4), (cluster(4), 2), (limited, 2)] {
        let mut world = updated(world);
        assert_eq!(world.next_claim(), ("old".into(), true));
        for _ in 0..10 {
            world.run_housekeeping();
            assert!(world.pool("py").ready >= least && world.next_claim().1, "{:?}", world.pool("py"));
            world.report_all(Phase::Terminating, &ReportedState::Absent);
            world.report_all(Phase::Allocated, &running());
        }
        assert_eq!((world.rolls_out(), world.next_claim()), (false, ("new".into(), true)));
        assert_eq!((world.pool("py").ready, world.state.sandbox_count()), (4, 4));
    }
}

#[test]
fn outdated_instances_are_never_claimed_once_their_rollout_has_ended() {
    let end = || update("py", None, None);
    for commands in [
        vec![end()],
        vec![about("py", TemplateAction::Share(true))],
        vec![end(), update("py", Some(spec("newer")), None)],
        vec![about("py", TemplateAction::Delete), define("py", spec("new"), 4, 4)],
    ] {
        let mut world = updated(cluster(10));
        assert!(world.rolls_out());
        for command in commands {
            world.must(command);
        }
        assert!(!world.rolls_out() && !world.next_claim().1);
    }

    let mut older = World::of_version(TEAMS_SINCE);
    older.must(Command::RegisterAgent(Box::new(capable_agent("a1", 10))));
    let older = updated(older);
    assert_eq!((older.rolls_out(), older.next_claim()), (false, ("new".into(), false)));
}

#[test]
fn the_old_pool_outlasts_failing_instances_until_a_new_one_is_ready() {
    let mut world = updated(cluster(10));
    for _ in 0..3 {
        world.run_housekeeping();
        world.report_all(Phase::Allocated, &ReportedState::StartFailed { reason: "no such program".into() });
        world.run_housekeeping();
        world.report_all(Phase::Terminating, &ReportedState::Absent);
        assert_eq!((world.rolls_out(), world.next_claim()), (false, ("old".into(), true)));
        let pool = world.pool("py");
        assert!(pool.ready == 4 && pool.problem.contains("from before the update"), "{pool:?}");
        world.now = world.now.plus(60 * SECOND);
    }
    let mut withdrawn = world.clone();
    withdrawn.must(update("py", None, None));
    assert_eq!(withdrawn.next_claim(), ("new".into(), false));

    world.run_housekeeping();
    world.report_all(Phase::Allocated, &running());
    assert_eq!(world.next_claim(), ("new".into(), true));
}

#[test]
fn the_old_pool_outlasts_a_specification_that_no_agent_can_run() {
    let mut world = cluster(4);
    world.must(define("py", spec("old"), 4, 4));
    world.settle();
    let mut unplaceable = spec("new");
    std::sync::Arc::make_mut(&mut unplaceable.instance.template).pool = label("nowhere");
    world.must(update("py", Some(unplaceable), None));
    for _ in 0..5 {
        world.run_housekeeping();
        world.report_all(Phase::Terminating, &ReportedState::Absent);
        world.now = world.now.plus(60 * SECOND);
    }
    assert_eq!((world.rolls_out(), world.pool("py").ready), (false, 4));
}
