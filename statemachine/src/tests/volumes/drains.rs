//! Drains while the volume store is unavailable.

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
            world.keep_house();
            assert_eq!(world.sandbox("box").status.phase_name(), "RUNNING");
        }
        assert!(world.explained("box").contains("cannot move now: the store is down"));

        let mut forced = world.clone();
        forced.must(drain("a1", true));
        forced.keep_house();
        assert_eq!(forced.place_of("box"), "PENDING a1");

        world.around.store = StoreStatus::Available;
        world.keep_house();
        assert_eq!(world.sandbox("box").status.phase_name(), moving);
    }
}

#[test]
fn a_sandbox_without_volumes_moves_while_the_store_is_down() {
    let mut world = cluster();
    world.launch(recreated(create("web")));
    world.around.store = StoreStatus::Unavailable("the store is down".into());
    world.must(drain("a1", false));
    world.keep_house();
    assert_eq!(world.sandbox("web").status.agent, Some(agent_id("a2")));
}
