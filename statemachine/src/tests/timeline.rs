//! Corrections of cluster time, and TTLs that an update carries as durations.

use bytes::Bytes;
use proptest::prelude::*;

use super::golden::{hex, unhex};
use super::world::*;
use crate::*;

/// A command with a TTL, two entries that create a cluster and correct its time, and the snapshot chunks of their state. Never regenerate it.
const VERSION_19: &str = include_str!("golden/version-19.hex");
const HOUR: i64 = 3_600 * SECOND;

/// One sandbox runs from `START`, with a TTL of a day.
fn world() -> World {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(agent("a", 8))));
    add(&mut world, "web");
    world
}

fn add(world: &mut World, name: &str) {
    let expiry = Some(Expiry::After(24 * HOUR));
    world.must(Command::CreateSandbox(Box::new(CreateSandbox { expiry, ..create(name) })));
}

fn sandbox(world: &World, text: &str) -> Sandbox {
    world.state.sandbox_named(&name(text)).unwrap().clone()
}

/// The real time of a sandbox's create, in seconds after `START`.
fn created(world: &World, name: &str) -> i64 {
    (world.state.timeline().real_time(sandbox(world, name).created).0 - START.0) / SECOND
}

fn pass(world: &mut World, nanos: i64) {
    world.now = world.now.plus(nanos);
}

fn with_ttl(nanos: i64, mode: TtlMode) -> Command {
    let update = SandboxUpdate { ttl: Some(NewTtl::new(nanos, mode)), ..Default::default() };
    Command::UpdateSandbox { target: by_name("web"), update }
}

fn remaining_seconds(world: &World) -> i64 {
    (sandbox(world, "web").status.expire_time.unwrap().0 - world.now.0) / SECOND
}

/// Ten seconds after `START`, all nodes restart an hour ahead. Their clocks are corrected two seconds later.
fn after_a_restart_ahead() -> World {
    let mut world = world();
    pass(&mut world, HOUR + 10 * SECOND);
    add(&mut world, "ahead");
    pass(&mut world, 2 * SECOND);
    world.must(Command::CorrectTime { offset: -HOUR });
    world
}

#[test]
fn after_a_restart_ahead_all_events_have_their_true_times() {
    let mut world = after_a_restart_ahead();
    add(&mut world, "later");
    assert_eq!(["web", "ahead", "later"].map(|name| created(&world, name)), [0, 10, 12]);
    assert_eq!(sandbox(&world, "ahead").created, START.plus(HOUR + 10 * SECOND), "the record is unchanged");
}

#[test]
fn a_step_and_its_reversal_leave_no_trace() {
    for step in [HOUR, -HOUR] {
        let mut world = world();
        world.must(Command::CorrectTime { offset: step });
        pass(&mut world, 2 * SECOND);
        add(&mut world, "wrong");
        assert_eq!(
            (created(&world, "wrong"), remaining_seconds(&world)),
            (step / SECOND + 2, 24 * 3_600 - 2)
        );
        // The second measurement differs by a few milliseconds.
        world.must(Command::CorrectTime { offset: 3_000_000 });
        assert!(!world.state.timeline().is_corrected(), "{:?}", world.state.timeline());
    }
}

#[test]
fn a_restart_with_right_clocks_after_one_behind_is_no_downtime() {
    let mut behind = world();
    behind.must(Command::CorrectTime { offset: -HOUR });
    let wall = START.plus(60 * SECOND);
    assert_eq!(behind.state.resumed_time(wall), wall);
    // After a correction that has taken back a jump, the same pause is downtime.
    let wall = START.plus(2 * HOUR);
    assert_eq!(after_a_restart_ahead().state.resumed_time(wall), wall.plus(HOUR));
}

#[test]
fn a_later_mistake_leaves_an_old_correction_alone() {
    let mut world = after_a_restart_ahead();
    pass(&mut world, 72 * HOUR);
    for offset in [HOUR, -HOUR] {
        world.must(Command::CorrectTime { offset });
        assert_eq!(created(&world, "ahead"), 10);
    }
}

#[test]
fn a_small_error_and_a_repeat_are_not_recorded() {
    let mut world = after_a_restart_ahead();
    let revision = world.state.revision();
    for offset in [-HOUR, -HOUR + MIN_TIME_CORRECTION - 1] {
        world.must(Command::CorrectTime { offset });
    }
    assert_eq!(world.state.revision(), revision);
}

#[test]
fn a_date_is_a_real_time() {
    let mut world = after_a_restart_ahead();
    let at = |seconds: i64| {
        let update =
            SandboxUpdate { expire_time: Some(Some(START.plus(seconds * SECOND))), ..Default::default() };
        Command::UpdateSandbox { target: by_name("web"), update }
    };
    world.must(at(612));
    assert_eq!(remaining_seconds(&world), 600);
    assert!(world.give(at(2)).unwrap_err().to_string().contains("10 s in the past"));
}

#[test]
fn a_ttl_counts_from_its_decision_and_an_extension_shortens_nothing() {
    let mut world = after_a_restart_ahead();
    for (seconds, mode, remaining) in [
        (600, TtlMode::Exact, 600),
        (60, TtlMode::Extend, 600),
        (700, TtlMode::Extend, 700),
        (5, TtlMode::Capped, 5),
    ] {
        world.must(with_ttl(seconds * SECOND, mode));
        assert_eq!(remaining_seconds(&world), remaining, "{seconds} {mode:?}");
    }
    assert!(matches!(world.give(with_ttl(0, TtlMode::Exact)), Err(Rejection::Invalid(_))));
}

#[test]
fn both_need_version_19() {
    for command in [with_ttl(SECOND, TtlMode::Exact), Command::CorrectTime { offset: HOUR }] {
        assert!(World::of_version(18).give(command).unwrap_err().to_string().contains("version 19"));
    }
}

#[test]
fn an_hour_that_never_happened_is_no_usage_and_adjoining_periods_add_up() {
    let mut world = after_a_restart_ahead();
    // Real hours now differ from those of cluster time by a third.
    world.must(Command::CorrectTime { offset: -HOUR + HOUR / 3 });
    pass(&mut world, 5 * HOUR);
    world.must(with_ttl(HOUR, TtlMode::Exact));
    let state = &world.state;
    let now = state.timeline().real_time(state.last_time());
    let seconds = |since: i64, until: i64| {
        let (since, until) = state.usage_period(Timestamp(since), Timestamp(until), now);
        state.consumption(&label("default"), since, until).sandboxes as f64 / 1e9
    };
    let total = seconds(0, i64::MAX);
    assert!((total - f64::from(12 + 2 + 2 * 5 * 3_600)).abs() < 0.01, "{total}");
    let by_hour: f64 = (0..7).map(|hour| seconds(hour * HOUR, (hour + 1) * HOUR)).sum();
    assert!((by_hour - total).abs() < 0.01, "{by_hour} and {total}");
}

#[test]
fn a_jump_within_an_hour_is_no_usage_either() {
    let mut world = world();
    pass(&mut world, HOUR / 2 + SECOND);
    add(&mut world, "ahead");
    world.must(Command::CorrectTime { offset: -HOUR / 2 });
    let now = world.state.timeline().real_time(world.state.last_time());
    let (since, until) = world.state.usage_period(Timestamp(0), Timestamp(i64::MAX), now);
    let used = world.state.consumption(&label("default"), since, until).sandboxes;
    assert_eq!((used + 1_000) / SECOND as u128, 1);
}

#[test]
fn a_revocation_covers_certificates_that_a_machine_has_dated() {
    for last_offset in [HOUR, 0] {
        let mut world = world();
        world.must(Command::CorrectTime { offset: HOUR });
        let issued = world.state.timeline().real_time(world.state.last_time());
        world.must(Command::CorrectTime { offset: last_offset });
        let revoke = AccessCommand::RevokeCertificates { identity: "agent/a".into() };
        world.must(Command::Access(Box::new(revoke)));
        let later = world.state.last_time().plus(1);
        assert!(world.state.is_revoked("agent/a", issued));
        assert!(!world.state.is_revoked("agent/a", world.state.enrolment_time("agent/a", later)));
        assert!(!world.state.is_revoked_since("agent/a", later), "a new join token works");
    }
}

proptest! {
    #![proptest_config(super::seeded(200))]

    /// Each action is a pause in seconds, and perhaps a correction by some seconds.
    #[test]
    fn events_keep_their_order_and_distinct_times(
        actions in prop::collection::vec((0..200_i64, prop::option::of(-100..100_i64)), 1..60),
    ) {
        let mut world = world();
        let mut times = vec![world.state.last_time()];
        for (index, (pause, by)) in actions.into_iter().enumerate() {
            pass(&mut world, pause * SECOND);
            let offset = world.state.timeline().offset() + by.unwrap_or(0) * SECOND;
            world.must(Command::CorrectTime { offset });
            world.must(with_ttl(HOUR + index as i64, TtlMode::Exact));
            times.push(world.state.last_time());
            let timeline = world.state.timeline();
            prop_assert!((timeline.offset() - offset).abs() < MIN_TIME_CORRECTION);
            let real: Vec<_> = times.iter().map(|time| timeline.real_time(*time)).collect();
            prop_assert!(real.is_sorted_by(|earlier, later| earlier < later), "{timeline:?}");
            prop_assert_eq!(real.iter().map(|time| timeline.cluster_time(*time)).collect::<Vec<_>>(), times.clone());
        }
    }
}

#[test]
fn version_19_keeps_its_bytes() {
    let lines: Vec<_> = VERSION_19.lines().collect();
    let mut command = Vec::new();
    encoding::encode_into(&with_ttl(HOUR, TtlMode::Extend), &mut command);
    assert_eq!(hex(&command), lines[0]);
    let mut state = State::new();
    for line in &lines[1..3] {
        state.apply(&Entry::decode(&Bytes::from(unhex(line))).unwrap(), TERM);
    }
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[3..]);
    assert_eq!(state.timeline().real_time(state.last_time()), START.plus(HOUR));
}
