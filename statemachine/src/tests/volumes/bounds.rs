//! Decisions about many volumes stay within the size of one entry.

use super::*;
use crate::limits::{MAX_DECISION_BYTES, MAX_MOUNTS, MAX_PINNED_VOLUMES, MIN_VOLUME_BYTES};

/// Fills agents with sandboxes that have the most volumes and the longest names.
fn crowded(agents: usize) -> World {
    let long = |prefix: char, number: usize| format!("{prefix}{number:062}");
    let mut world = World::new();
    for number in 0..agents {
        world.must(Command::RegisterAgent(Box::new(volume_agent(&long('a', number), 100))));
    }
    let namespace = label(&long('n', 0));
    for number in 0..agents * MAX_PINNED_VOLUMES / MAX_MOUNTS {
        let mut mounts = Vec::new();
        for index in 0..MAX_MOUNTS {
            let name = VolumeName::parse(namespace.clone(), &long('v', number * MAX_MOUNTS + index)).unwrap();
            mounts.push(MountRequest {
                volume: name.base.clone(),
                path: format!("/{index}"),
                read_only: false,
            });
            world.must(about_volume(VolumeCommand::Create {
                name,
                size_bytes: Some(MIN_VOLUME_BYTES),
                from: None,
            }));
        }
        let requests = VolumeRequests { mounts, ..VolumeRequests::default() };
        world.must(make(with_volumes(&format!("{namespace}/{}", long('s', number)), requests)));
    }
    world
}

#[test]
fn an_agent_takes_a_limited_number_of_volumes_and_is_removed_in_bounded_steps() {
    let mut world = crowded(1);
    assert!(world.rejects(make(with_home("one-more"))).starts_with("NO_CAPACITY"));
    let agent = world.state.agents().next().unwrap().spec.agent_id.clone();
    world.must(lose(agent.as_str()));
    let command = Command::RemoveAgentDiscardingVolumes { agent, fenced: true };
    let id = Some(CallerId { id: "r".repeat(MAX_REQUEST_ID_BYTES).parse().unwrap(), retention: SECOND });
    let request = Request { actor: Actor::Client("c".repeat(256).into()), id, command };
    let mut steps = 0;
    while world.state.agent_count() > 0 {
        let (outcome, entry) = world.run(&request);
        outcome.unwrap();
        assert!(entry.encoded().len() <= MAX_DECISION_BYTES, "{} bytes", entry.encoded().len());
        steps += 1;
    }
    assert_eq!(steps, 2);
    assert!(world.state.volumes().all(|volume| volume.pin.is_none() && volume.broken_pins.len() == 1));
}
