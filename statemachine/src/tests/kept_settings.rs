//! Settings that outlast later events: the capacity timeout, and the reason of a cordon.

use bytes::Bytes;

use super::golden::{hex, unhex};
use super::world::*;
use crate::*;

/// One entry, and then the snapshot chunks of its state.
const VERSION_6: &str = include_str!("golden/version-6.hex");

/// A sandbox with a capacity timeout of 5 s that is allocated to the only agent.
fn allocated(version: u32, failure_policy: FailurePolicy) -> (World, SandboxId) {
    let mut world = World::of_version(version);
    world.must(Command::RegisterAgent(Box::new(agent("a1", 1))));
    let create = CreateSandbox { wait: Some(5 * SECOND), failure_policy, ..create("web") };
    world.must(Command::CreateSandbox(Box::new(create)));
    let id = world.state.sandbox_named(&name("web")).unwrap().id.clone();
    (world, id)
}

fn report(world: &mut World, id: &SandboxId, state: ReportedState) {
    let (agent, incarnation) = (agent_id("a1"), incarnation(1, 1));
    world.must(Command::Report(Report { agent, incarnation, sandbox_id: id.clone(), generation: 1, state }));
}

/// The sandbox's status after a cordon of its agent, `change`, and 6 s.
fn after_the_timeout(world: &mut World, id: &SandboxId, change: impl FnOnce(&mut World)) -> Status {
    world.must(Command::CordonAgent { agent: agent_id("a1"), reason: String::new() });
    change(world);
    world.run_housekeeping();
    assert_eq!(world.state.sandbox(id).unwrap().status.phase, Phase::Pending);
    world.now = world.now.plus(6 * SECOND);
    world.run_housekeeping();
    world.state.sandbox(id).unwrap().status.clone()
}

#[test]
fn a_capacity_timeout_applies_after_a_refusal_and_is_not_undone_by_auto_recreate() {
    for (version, phase) in [(KEPT_SETTINGS_SINCE, Phase::Failed), (VOLUMES_SINCE, Phase::Pending)] {
        let (mut world, id) = allocated(version, FailurePolicy::AutoRecreate);
        let refused = ReportedState::AdmissionRefused { reason: "full".into() };
        let status = after_the_timeout(&mut world, &id, |world| report(world, &id, refused));
        assert_eq!(status.phase, phase, "version {version}");
        assert!(!status.is_recoverable());
    }
}

#[test]
fn a_capacity_timeout_ends_when_the_sandbox_has_run() {
    let (mut world, id) = allocated(CLUSTER_VERSION, FailurePolicy::AutoRecreate);
    let status = after_the_timeout(&mut world, &id, |world| {
        report(world, &id, ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 });
        let reason = "lease over".into();
        report(
            world,
            &id,
            ReportedState::Exited { exit_code: None, reason, expired: false, lease_over: true },
        );
    });
    assert_eq!(status.phase, Phase::Pending);
}

#[test]
fn a_capacity_timeout_ends_when_the_sandbox_is_lost() {
    let (mut world, id) = allocated(CLUSTER_VERSION, FailurePolicy::AutoRecreate);
    let status = after_the_timeout(&mut world, &id, |world| {
        world.must(Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) });
        world.must(Command::RecoverSandbox { sandbox_id: id.clone(), generation: 1 });
    });
    assert_eq!(status.phase, Phase::Pending);
}

#[test]
fn a_cordon_keeps_its_reason_through_a_reboot_and_takes_a_new_one() {
    let (mut world, a1) = (World::new(), agent_id("a1"));
    let reason_after = |world: &mut World, command| {
        world.must(command);
        world.state.agent(&a1).unwrap().reason.clone()
    };
    let cordon = |reason: &str| Command::CordonAgent { agent: a1.clone(), reason: reason.into() };
    let restart = |start| {
        Command::RegisterAgent(Box::new(AgentSpec { incarnation: incarnation(1, start), ..agent("a1", 1) }))
    };
    world.must(restart(1));
    world.must(cordon("new disk"));
    let lose = Command::LoseAgent { agent: a1.clone(), incarnation: incarnation(1, 1) };
    for command in [lose, restart(2), cordon("")] {
        assert_eq!(reason_after(&mut world, command), "new disk");
    }
    assert_eq!(reason_after(&mut world, cordon("new fan")), "new fan");
    world.must(Command::UncordonAgent(a1.clone()));
    assert_eq!(reason_after(&mut world, restart(3)), "restarted");
}

#[test]
fn version_6_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_6.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let waits = |sandbox: &Sandbox| (sandbox.status.phase, sandbox.status.wait_until.is_some());
    assert_eq!(waits(state.sandbox_named(&name("allocated")).unwrap()), (Phase::Allocated, true));
    assert_eq!(waits(state.sandbox_named(&name("timed-out")).unwrap()), (Phase::Failed, true));
    assert_eq!(state.agent(&agent_id("a1")).unwrap().reason, "new disk");
}
