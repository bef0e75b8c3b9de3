//! A large sandbox holds the capacity that an agent frees.

use super::*;

fn waiting(text: &str, memory_bytes: u64) -> Command {
    make(CreateSandbox { wait: Some(3_600 * SECOND), ..sized(create(text), memory_bytes) })
}

fn small(text: &str) -> Command {
    make(sized(create(text), 2_000))
}

/// One agent with a/2, a/3 and a/4, which holds its last quarter for b/large.
fn held(expiry: Option<Expiry>) -> World {
    let mut world = cluster(16);
    for text in ["a/1", "a/2", "a/3", "a/4"] {
        world.must(make(CreateSandbox { expiry, ..sized(create(text), 2_000) }));
    }
    world.must(waiting("b/large", 6_000));
    remove(&mut world, "a/1");
    world
}

fn pass(world: &mut World, seconds: i64) {
    world.wait(seconds);
    world.run_housekeeping();
}

#[test]
fn neither_waiters_nor_creates_nor_warm_pools_take_held_capacity() {
    let (mut world, mut warm) = (held(None), spec("python"));
    std::sync::Arc::make_mut(&mut warm.instance.template).resources.memory_bytes = 1_000;
    assert!(world.rejection(small("c/hasty")).contains("held for a larger sandbox"));
    world.must(make(create("c/unlimited")));
    world.must(define("c/py", warm, 1, 1));
    world.must(waiting("c/small", 2_000));
    assert!(explained(&mut world, by_name("b/large")).contains("holds its freed capacity for it"));
    assert!(explained(&mut world, by_name("c/small")).contains("for another large sandbox"));
    for text in ["a/2", "a/3"] {
        world.settle();
        assert_eq!((world.pool("c/py").ready, world.state.count_in(Phase::Pending)), (0, 2));
        remove(&mut world, text);
    }
    assert_eq!(world.named("b/large").status.phase, Phase::Allocated);
}

#[test]
fn a_hold_ends_and_the_next_one_goes_to_another_namespace_after_a_pause() {
    let mut world = held(None);
    world.must(waiting("b/second", 6_001));
    world.must(waiting("c/large", 6_002));
    for seconds in [31, 85, 10] {
        pass(&mut world, seconds);
        world.must(small("a/1"));
        remove(&mut world, "a/1");
    }
    assert!(explained(&mut world, by_name("c/large")).contains("holds its freed capacity for it"));
}

#[test]
fn a_hold_lasts_longer_for_sandboxes_that_will_end_and_a_cancelled_one_has_its_pause() {
    let mut world = held(Some(Expiry::After(500 * SECOND)));
    pass(&mut world, 100);
    world.rejection(small("a/1"));
    remove(&mut world, "b/large");
    world.must(waiting("b/large", 6_000));
    remove(&mut world, "a/2");
    world.must(small("a/1"));
}

#[test]
fn a_sandbox_that_can_never_fit_holds_nothing() {
    let mut world = cluster(16);
    world.must(small("a/1"));
    world.must(waiting("b/huge", 8_001));
    remove(&mut world, "a/1");
    world.must(small("a/1"));
}

#[test]
fn a_reset_keeps_its_capacity_during_a_hold() {
    let mut world = held(None);
    world.settle();
    world.must(Command::ResetSandbox(by_name("a/2")));
    world.must(report(&world.named("a/2"), ReportedState::Absent));
    assert_eq!(world.named("a/2").status.phase, Phase::Allocated);
}
