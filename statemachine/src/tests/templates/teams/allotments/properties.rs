//! Random histories in which ratios change, and devices come and go.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::tests::seeded;
use crate::tests::templates::jobs::{input, submit};

const DEVICES: [&str; 4] = ["a.com/gpu=0", "a.com/gpu=1", "b.com/gpu=0", "b.com/nic=0"];
const REQUESTS: [&[&str]; 7] = [&[], &[], &[], &["gpu"], &["gpu=2"], &["a.com/gpu", "gpu"], &["b.com/nic"]];
const RATIOS: [u32; 4] = [1_000, 1_500, 4_000, 20_000];

/// An agent that offers the devices whose bits are set.
fn offering(id: &str, bits: usize) -> Command {
    let devices = DEVICES.into_iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
    registering(host(id, 12, &devices.map(|(_, name)| name).collect::<Vec<_>>()))
}

fn command(world: &World, index: usize, kind: u8, pick: usize) -> Command {
    let agent = ["a1", "a2"][pick % 2];
    let namespace = ["a", "b", "platform"][pick % 3];
    let own = format!("{namespace}/s{index}");
    let limits = amounts([0, 1_001, 3_000, 7_000][pick / 3 % 4], [0, 2_000, 5_000][pick / 12 % 3]);
    let new = container(&own, limits, REQUESTS[pick % 7]);
    let sandbox = world.state.sandboxes().nth(pick % world.state.sandbox_count().max(1));
    let holder = sandbox.filter(|sandbox| !sandbox.status.held.is_empty());
    match (kind, sandbox, holder) {
        (0..=2, ..) => ratios(["", namespace][pick / 3 % 2], RATIOS[pick / 6 % 4], RATIOS[pick / 24 % 4]),
        (3, ..) => Command::Access(
            AccessCommand::ChangeQuota { namespace: Some(label(namespace)), change: None }.into(),
        ),
        (4 | 5, ..) => offering(agent, pick / 2 % 16),
        (6 | 7, ..) => make(new),
        (8..=11, ..) => waiting(CreateSandbox { failure_policy: FailurePolicy::AutoRecreate, ..new }),
        (12, ..) => submit(new, &format!("job{index}"), input(0)).command,
        (13 | 14, ..) => make(from_platform(["py", "cuda"][pick / 3 % 2], &own)),
        (15 | 16, Some(sandbox), _) => resize(by_id(&sandbox.id), limits),
        (17, Some(sandbox), _) => Command::ResetSandbox(by_id(&sandbox.id)),
        (18, Some(sandbox), _) => Command::StopSandbox { target: by_id(&sandbox.id), grace: None },
        (19, Some(sandbox), _) => start(by_id(&sandbox.id)),
        (20, Some(sandbox), _) => terminate(by_id(&sandbox.id)),
        (21 | 22, _, Some(holder)) => report(holder, ReportedState::Absent),
        (23, _, Some(holder)) => report(holder, ReportedState::AdmissionRefused { reason: "full".into() }),
        (24, ..) => Command::DrainAgent {
            agent: agent_id(agent),
            reason: String::new(),
            deadline: None,
            terminate: false,
        },
        (25 | 26, ..) => Command::UncordonAgent(agent_id(agent)),
        (27, ..) => Command::LoseAgent { agent: agent_id(agent), incarnation: incarnation(1, 1) },
        _ => Command::Housekeeping,
    }
}

/// Checks an agent's sums against the records, and that nothing is allocated twice.
fn check_agent(state: &State, agent: &Agent) {
    let mut reserved = Capacity::default();
    let mut limits = Capacity::default();
    let mut devices = BTreeSet::new();
    for sandbox in state.sandboxes() {
        let spec = &sandbox.spec.template;
        for held in sandbox.status.held.iter().filter(|held| held.agent == agent.spec.agent_id) {
            let own = held.reservation().unwrap_or(spec.resources);
            assert!(
                own.cpu_millis <= spec.resources.cpu_millis
                    && own.memory_bytes <= spec.resources.memory_bytes
            );
            assert!(!spec.is_one_off() || held.reservation().is_none());
            reserved = reserved.plus(Capacity::of(own));
            limits = limits.plus(Capacity::of(spec.resources));
            assert_eq!(held.devices().len() as u64, spec.options().device_count());
            for name in held.devices() {
                assert!(devices.insert(name), "{name} has two holders");
            }
        }
    }
    assert_eq!(agent.allocated, reserved);
    assert_eq!(agent.limits, amounts(limits.cpu_millis, limits.memory_bytes));
    assert_eq!(reserved.left(agent.spec.capacity), Capacity::default(), "capacity is allocated twice");
    assert!(agent.held_devices.iter().eq(devices));
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn capacity_is_the_sum_of_the_allocations_and_no_device_has_two_holders(
        steps in prop::collection::vec((0..36_u8, 0..2_016_usize), 40..120)
    ) {
        let mut world = fleet([host("a1", 12, &DEVICES), host("a2", 12, &DEVICES[..2])]);
        world.must(define("platform/py", template_of(container("py", amounts(3_000, 2_000), &[])), 2, 2));
        world.must(define("platform/cuda", template_of(container("cuda", amounts(1_000, 0), &["gpu"])), 1, 1));
        for (index, (kind, pick)) in steps.into_iter().enumerate() {
            if kind >= 32 {
                world.report_all(Phase::Allocated, &running());
                continue;
            }
            let command = command(&world, index, kind, pick);
            // A rejection is a valid outcome.
            let (_, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
            for event in &*entry.events {
                let agent = event.header.subject.agent.as_ref().and_then(|id| world.state.agent(id));
                let is_offered = |name| agent.is_some_and(|agent| agent.spec.devices().contains(name));
                prop_assert!(event.kind.assigned_devices().iter().all(is_offered));
            }
            world.state.agents().for_each(|agent| check_agent(&world.state, agent));
            assert_snapshot_has_same_indexes(&world.state);
        }
    }
}
