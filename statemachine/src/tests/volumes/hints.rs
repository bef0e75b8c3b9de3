//! Advice that says what it does to volumes.

use super::*;

#[test]
fn advice_to_terminate_a_sandbox_warns_that_its_home_is_deleted() {
    let mut world = cluster();
    world.must(create_volume("data", None, None));
    let mut dev = with_mount("dev", "data", "/data");
    dev.volumes.as_mut().unwrap().home = Some(OwnedVolume::default());
    world.launch(dev);
    for (create, warning) in [
        (with_home("dev"), "terminate it first, which deletes its files"),
        (with_mount("other", "data", "/data"), "terminate dev first, which deletes its home and disk"),
    ] {
        let rejection = world.rejects(make(create));
        assert!(rejection.ends_with(warning), "{rejection}");
    }
}

#[test]
fn the_removal_of_an_agent_does_not_advise_terminating_sandboxes_with_volumes() {
    let mut world = cluster();
    world.launch(with_home("dev"));
    world.must(lose("a1"));
    let rejection = world.rejects(Command::RemoveAgent { agent: agent_id("a1"), fenced: false });
    assert!(rejection.contains("bring it back and drain it"), "{rejection}");
}
