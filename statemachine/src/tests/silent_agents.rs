//! Agents that are READY in the state, but that the leader does not hear.

use super::world::*;
use crate::*;

/// The agent `live` has one slot. The agent `silent` has more, and is disconnected.
fn world() -> World {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(agent("live", 1))));
    world.must(Command::RegisterAgent(Box::new(agent("silent", 100))));
    world.around.disconnected.insert(agent_id("silent"));
    world
}

fn add(world: &mut World, name: &str, wait: Option<i64>) {
    world.must(Command::CreateSandbox(Box::new(CreateSandbox { wait, ..create(name) })));
}

fn sandbox<'a>(world: &'a World, text: &str) -> &'a Sandbox {
    world.state.sandbox_named(&name(text)).unwrap()
}

/// The agent that holds the sandbox, and its generation.
fn place<'a>(world: &'a World, name: &str) -> Option<(&'a str, Generation)> {
    let sandbox = sandbox(world, name);
    sandbox.holder().map(|agent| (agent.as_str(), sandbox.status.generation))
}

fn free_live_agent(world: &mut World) {
    let sandbox_id = sandbox(world, "first").id.clone();
    world.must(terminate(by_name("first")));
    world.must(Command::Report(Report {
        agent: agent_id("live"),
        incarnation: incarnation(1, 1),
        sandbox_id,
        generation: 1,
        state: ReportedState::Absent,
    }));
}

fn move_unsent(world: &mut World, name: &str, generation: Generation) {
    let allocations = vec![(sandbox(world, name).id.clone(), generation)];
    world.must(Command::MoveUnsent { agent: agent_id("silent"), allocations });
}

#[test]
fn a_responsive_agent_goes_before_one_that_is_emptier_or_has_the_image() {
    for strategy in [Placement::Spread, Placement::Binpack] {
        for silent in ["a", "b"] {
            let mut world = World::new();
            for id in ["a", "b"] {
                world.must(Command::RegisterAgent(Box::new(agent(id, 4))));
            }
            world.around.strategy = strategy;
            world.around.disconnected.insert(agent_id(silent));
            world.around.images.insert(String::new(), vec![agent_id(silent)]);
            for name in ["one", "two"] {
                add(&mut world, name, None);
                assert_ne!(place(&world, name).unwrap().0, silent, "{strategy:?}");
            }
        }
    }
}

#[test]
fn work_that_can_wait_prefers_a_queue_to_a_silent_agent() {
    let mut world = world();
    add(&mut world, "first", None);
    add(&mut world, "queued", Some(60 * SECOND));
    world.run_housekeeping();
    assert_eq!(place(&world, "queued"), None);

    let mut reconnected = world.clone();
    reconnected.around.disconnected.clear();
    assert!(reconnected.state.next_deadline().is_some_and(|time| time <= reconnected.state.last_time()));
    reconnected.run_housekeeping();
    assert_eq!(place(&reconnected, "queued"), Some(("silent", 1)));

    free_live_agent(&mut world);
    assert_eq!(place(&world, "queued"), Some(("live", 1)));
}

#[test]
fn the_only_agent_gets_and_keeps_work_while_it_restarts() {
    let mut world = world();
    world.must(Command::CordonAgent { agent: agent_id("live"), reason: String::new() });
    for (name, wait) in [("now", None), ("queued", Some(60 * SECOND))] {
        add(&mut world, name, wait);
        move_unsent(&mut world, name, 1);
        assert_eq!(place(&world, name), Some(("silent", 1)));
    }
}

#[test]
fn an_unsent_allocation_moves_once_a_responsive_agent_fits() {
    let mut world = world();
    add(&mut world, "first", None);
    add(&mut world, "web", None);
    move_unsent(&mut world, "web", 1);
    assert_eq!(place(&world, "web"), Some(("silent", 1)), "its caller has not agreed to a queue");
    free_live_agent(&mut world);
    move_unsent(&mut world, "web", 2);
    assert_eq!(place(&world, "web"), Some(("silent", 1)), "that is another generation");
    move_unsent(&mut world, "web", 1);
    assert_eq!(place(&world, "web"), Some(("live", 2)));
    let status = &sandbox(&world, "web").status;
    assert_eq!((status.held.len(), status.restarts), (1, 0));
}

#[test]
fn an_unsent_allocation_that_can_wait_returns_to_its_queue() {
    let mut world = world();
    add(&mut world, "first", None);
    let disconnected = std::mem::take(&mut world.around.disconnected);
    add(&mut world, "job", Some(60 * SECOND));
    world.around.disconnected = disconnected;
    move_unsent(&mut world, "job", 1);
    assert_eq!(sandbox(&world, "job").status.phase, Phase::Pending);
    free_live_agent(&mut world);
    assert_eq!(place(&world, "job"), Some(("live", 2)));
}
