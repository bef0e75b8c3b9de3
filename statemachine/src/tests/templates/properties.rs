//! Random histories of templates, claims and faults.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::tests::seeded;

fn step(world: &mut World, index: usize, (kind, pick): (u8, usize)) {
    let (template, agent) = (["x", "y"][pick % 2], ["a1", "a2"][pick % 2]);
    let sandbox = world.state.sandboxes().nth(pick % world.state.sandbox_count().max(1)).cloned();
    let held = sandbox.as_ref().filter(|sandbox| !sandbox.status.held.is_empty());
    let own = format!("s{index}");
    let mut with_home = spec(&own);
    with_home.instance.home = (pick % 3 == 0).then(OwnedVolume::default);
    let command = match (kind, held) {
        (0, _) => define(template, with_home, 2, 4),
        (1, _) => update(template, Some(with_home), Some(pick as u32 % 4)),
        (2, _) if pick % 4 < 2 => about(template, TemplateAction::Delete),
        (3..=6, _) => return drop(world.run(&request(from(template, &own)))),
        (7, _) => Command::CreateSandbox(Box::new(create(&own))),
        (8, _) => Command::CreateSandboxes(vec![create(&own), create(&format!("{own}b"))]),
        (9, Some(held)) => terminate(by_id(&held.id)),
        (10, Some(held)) => report(held, ReportedState::StartFailed { reason: "broken".into() }),
        (11, Some(held)) => report(held, ReportedState::AdmissionRefused { reason: "full".into() }),
        (12, Some(held)) => report(held, ReportedState::Absent),
        (13, Some(held)) => Command::SuspendSandbox(by_id(&held.id)),
        (14, _) => Command::LoseAgent { agent: agent_id(agent), incarnation: incarnation(1, 1) },
        (15 | 16, _) => Command::RegisterAgent(Box::new(capable_agent(agent, 4))),
        (17, _) => return world.wait(20),
        (18..=21, _) => {
            world.report_all(Phase::Allocated, &running());
            return;
        }
        _ => Command::Housekeeping,
    };
    // A rejection is a valid outcome.
    drop(world.give(command));
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn an_instance_has_at_most_one_owner_and_the_pools_recover(steps in prop::collection::vec((0..27_u8, 0..64_usize), 20..80)) {
        let mut world = cluster(4);
        world.must(define("x", spec("serve"), 2, 4));
        let mut owners = BTreeMap::new();
        for (index, one) in steps.into_iter().enumerate() {
            step(&mut world, index, one);
            for sandbox in world.state.sandboxes() {
                let owner = (!sandbox.spec.template.is_warm()).then(|| sandbox.spec.request_id.clone());
                let before = owners.insert(sandbox.id.clone(), owner.clone()).flatten();
                prop_assert!(before.is_none() || before == owner);
            }
        }
        let loaded = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>)).unwrap();
        prop_assert!(loaded == world.state, "the indexes differ from those of a snapshot");

        for agent in ["a1", "a2"] {
            world.must(Command::RegisterAgent(Box::new(capable_agent(agent, 100))));
        }
        world.wait(3_600);
        world.settle();
        let mut wanted = 0;
        for template in world.state.templates() {
            prop_assert_eq!(world.pool(template.name.name.as_str()).ready, template.warm.min);
            wanted += template.warm.min as usize;
        }
        prop_assert_eq!(world.state.sandboxes().filter(|one| one.spec.template.is_warm()).count(), wanted);
    }
}
