//! Namespaces take turns for capacity.

use super::*;

/// Queues sandboxes for an agent whose one slot is taken.
fn queued(version: u32, creates: impl IntoIterator<Item = CreateSandbox>) -> World {
    let mut world = World::of_version(version);
    world.must(Command::RegisterAgent(Box::new(capable_agent("a1", 1))));
    world.must(make(create("a/first")));
    for create in creates {
        world.must(make(CreateSandbox { wait: Some(60 * SECOND), ..create }));
    }
    world
}

/// Frees the slot, and returns the sandbox that gets it.
fn serve(world: &mut World) -> String {
    world.must(terminate(by_id(&world.in_phase(Phase::Allocated)[0].id)));
    world.report_all(Phase::Terminating, &ReportedState::Absent);
    world.in_phase(Phase::Allocated)[0].spec.name.to_string()
}

const ARRIVALS: [&str; 7] = ["a/1", "a/2", "a/3", "a/4", "b/1", "b/2", "c/1"];
const TURNS: [&str; 7] = ["c/1", "b/1", "a/1", "b/2", "a/2", "a/3", "a/4"];

#[test]
fn explain_predicts_the_order_in_which_sandboxes_are_served() {
    let home = VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() };
    for volumes in [None, Some(Box::new(home))] {
        let mut world = queued(
            TEAMS_SINCE,
            ARRIVALS.map(|text| CreateSandbox { volumes: volumes.clone(), ..create(text) }),
        );
        for (served, next) in TURNS.into_iter().enumerate() {
            for (place, text) in (1..).zip(&TURNS[served..]) {
                let Outcome::Explained(said) = world.must(Command::ExplainSandbox(by_name(text).sandbox))
                else {
                    panic!()
                };
                assert_eq!(said.queue_position, Some(place), "{text}");
            }
            assert_eq!(serve(&mut world), next);
        }
    }
}

#[test]
fn more_shapes_give_no_more_turns_on_a_new_agent() {
    let mut world =
        queued(TEAMS_SINCE, ARRIVALS.into_iter().zip(1..).map(|(text, size)| sized(create(text), size)));
    world.must(Command::RegisterAgent(Box::new(capable_agent("a2", 7))));
    assert!(world.state.nobody_waits());
    assert!(TURNS.map(|text| world.named(text).status.revision).is_sorted());
}

#[test]
fn an_older_cluster_serves_in_the_order_of_arrival() {
    let mut world = queued(TEAMS_SINCE - 1, ARRIVALS.map(create));
    assert_eq!(ARRIVALS.map(|_| serve(&mut world)), ARRIVALS);
}
