//! Usage over time.

use proptest::prelude::*;

use super::*;
use crate::tests::seeded;

proptest! {
    #![proptest_config(seeded(24))]

    /// Each step waits, and then creates or removes a sandbox. The expected usage is a sum over their lifetimes.
    #[test]
    fn every_period_has_the_overlap_with_all_allocations(
        steps in prop::collection::vec((prop_oneof![0..USAGE_HOUR, 0..USAGE_DAY, 0..150 * USAGE_DAY], 1..4_u64), 1..40),
    ) {
        let (mut world, mut lives) = (cluster(4), Vec::<(u64, Timestamp, Timestamp)>::new());
        for (wait, size) in steps {
            world.now = world.now.plus(wait);
            let text = format!("a/x{size}");
            if world.give(terminate(by_name(&text))).is_ok() {
                world.report_all(Phase::Terminating, &ReportedState::Absent);
                lives.iter_mut().rfind(|life| life.0 == size).unwrap().2 = world.state.last_time();
            } else {
                world.must(make(sized(create(&text), size)));
                lives.push((size, world.state.last_time(), Timestamp(i64::MAX)));
            }
        }
        let state = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>)).unwrap();
        let times: Vec<_> = lives.iter().flat_map(|life| [life.1, life.2]).chain([Timestamp(i64::MIN)]).collect();
        for since in &times {
            for until in times.iter().filter(|until| *until > since) {
                let (since, until) = state.usage_period(*since, *until, world.now.plus(SECOND));
                let expected = lives.iter().map(|(size, start, end)| {
                    u128::from(*size) * u128::try_from(until.0.min(end.0) - since.0.max(start.0)).unwrap_or(0)
                });
                prop_assert_eq!(state.consumption(&label("a"), since, until).memory_bytes, expected.sum::<u128>());
            }
        }
    }
}

#[test]
fn old_records_are_thinned_out_and_then_dropped() {
    let mut world = cluster(1);
    let mut records_after = |seconds, text| {
        world.wait(seconds);
        world.must(make(create(text)));
        world.must(terminate(by_name(text)));
        world.settle();
        world.state.meters.records().count()
    };
    for hours in 1..=48 {
        assert_eq!(records_after(3_600, "a/x"), hours);
    }
    assert_eq!(records_after(10 * 86_400, "b/x"), 3 + 1);
    assert_eq!(records_after(402 * 86_400, "c/x"), 1);
}

#[test]
fn what_exists_at_the_upgrade_counts_from_then_on() {
    let mut world = World::of_version(TEAMS_SINCE - 1);
    world.must(Command::RegisterAgent(Box::new(capable_agent("a1", 1))));
    let home = VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() };
    world.must(make(CreateSandbox { volumes: Some(home.into()), ..sized(create("a/x"), 7) }));
    world.wait(100);
    let mut replayed = world.state.clone().bare();
    let command = Command::UpgradeCluster { version: TEAMS_SINCE };
    replayed.apply(&world.run(&Request { actor: Actor::Leader, id: None, command }).1, TERM);
    assert!(replayed.whole().unwrap() == world.state);
    let (since, until) = world.state.usage_period(START, Timestamp(i64::MAX), world.now.plus(10));
    let expected = Consumption { sandboxes: 10, cpu_millis: 0, memory_bytes: 70, storage_bytes: 50 << 30 };
    assert_eq!((since, world.state.consumption(&label("a"), since, until)), (world.now, expected));
}
