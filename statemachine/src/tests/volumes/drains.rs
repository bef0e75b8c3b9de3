//! Drains of sandboxes with volumes: the store, and the capacity of their destinations.

use super::*;

#[test]
fn a_drain_waits_for_the_store_until_it_returns_or_the_deadline_forces_a_stop() {
    for (mut world, create, moving) in
        [(cluster(), with_home("box"), "PENDING"), (vm_cluster(), with_image(with_home("box")), "SUSPENDED")]
    {
        world.launch(create);
        world.must(drain("a1", false));
        for store in [StoreStatus::Unchecked, StoreStatus::Unavailable("the store is down".into())] {
            world.around.store = store;
            world.run_housekeeping();
            assert_eq!(world.sandbox("box").status.phase_name(), "RUNNING");
        }
        assert!(world.explained("box").contains("cannot move now: the store is down"));

        let mut forced = world.clone();
        forced.must(drain("a1", true));
        forced.run_housekeeping();
        assert_eq!(forced.place_of("box"), "PENDING a1");

        world.around.store = StoreStatus::Available;
        world.run_housekeeping();
        assert_eq!(world.sandbox("box").status.phase_name(), moving);
    }
}

#[test]
fn a_sandbox_without_volumes_moves_while_the_store_is_down() {
    let mut world = cluster();
    world.launch(recreated(create("web")));
    world.around.store = StoreStatus::Unavailable("the store is down".into());
    world.must(drain("a1", false));
    world.run_housekeeping();
    assert_eq!(world.sandbox("web").status.agent, Some(agent_id("a2")));
}

/// A cluster in which these sandboxes run on a1, which is draining, and `other` is the only other agent.
fn draining(creates: impl IntoIterator<Item = CreateSandbox>, other: AgentSpec) -> World {
    let mut world = World::new();
    world.must(about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() }));
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 4))));
    for create in creates {
        world.launch(create);
    }
    world.must(Command::RegisterAgent(Box::new(other)));
    world.must(drain("a1", false));
    world.run_housekeeping();
    world
}

fn with_memory(mut create: CreateSandbox, bytes: u64) -> CreateSandbox {
    create.spec.template_mut().resources.memory_bytes = bytes;
    create
}

#[test]
fn a_moving_sandbox_keeps_its_destination_from_other_moves_and_from_creates() {
    let mut small = volume_agent("a2", 4);
    small.capacity.memory_bytes = 4_000;
    let mut world =
        draining([with_memory(with_home("big"), 4_000), with_memory(with_home("small"), 1_000)], small);
    for _leader in 0..2 {
        assert_eq!([world.place_of("big"), world.place_of("small")], ["PENDING a1", "RUNNING a1"]);
        assert!(
            world.rejects(make(with_memory(create("new"), 1))).contains("1 with insufficient free memory")
        );
        world.around.reservations = Reservations::default();
        world.run_housekeeping();
    }

    let mut cancelled = world.clone();
    cancelled.must(stop("big"));
    cancelled.must(make(with_memory(create("new"), 1)));

    world.hear("big", ReportedState::Absent);
    world.upload("big.home", "final");
    assert_eq!(world.place_of("big"), "ALLOCATED a2");
    world.must(make(create("tiny")));
}

#[test]
fn a_reservation_covers_ports_and_disk_space() {
    let with_port = |mut create: CreateSandbox| {
        create.spec.template_mut().ports = vec![80];
        create
    };
    let other = AgentSpec { disk_bytes: Some(9 * GIB), ..volume_agent("a2", 4) };
    let mut world = draining([with_port(with_home("box"))], other);
    assert!(world.rejects(make(with_port(create("web")))).contains("port conflict"));
    assert!(world.rejects(make(with_home("other"))).contains("free disk"));
}

#[test]
fn only_an_agent_that_reaches_the_store_gets_volumes_to_download() {
    let mut checking = volume_agent("a2", 4);
    checking.capabilities.as_mut().unwrap().features.insert(Capabilities::STORE_CHECK.into());
    let mut world = draining([with_home("box")], checking);
    world.upload("box.home", "first");
    world.must(create_snapshot("seed", "box.home", None));
    world.must(create_volume("clone", None, Some("seed")));
    world.must(make(with_mount("copy", "clone", "/data")));
    for access in [StoreStatus::Unchecked, StoreStatus::Unavailable("it is not mounted".into())] {
        world.around.store_access.insert(agent_id("a2"), access);
        world.run_housekeeping();
        for (text, place) in [("box", "RUNNING a1"), ("copy", "PENDING -")] {
            assert_eq!(world.place_of(text), place);
            assert!(world.explained(text).contains("no agent with capacity can use the volume store"));
        }
    }
    world.must(make(with_home("empty")));
    assert_eq!(world.place_of("empty"), "ALLOCATED a2");

    world.around.store_access.insert(agent_id("a2"), StoreStatus::Available);
    world.run_housekeeping();
    assert_eq!([world.place_of("box"), world.place_of("copy")], ["PENDING a1", "ALLOCATED a2"]);
}
