//! Agents under pressure.

use super::golden::hex;
use super::world::*;
use crate::*;

fn report(start: u64, names: &[&str]) -> Command {
    Command::ReportPressure {
        agent: agent_id("a1"),
        incarnation: incarnation(1, start),
        pressure: Pressure::of(names),
    }
}

#[test]
fn an_agent_gets_no_sandbox_until_its_pressure_ends() {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(agent("a1", 4))));
    world.must(report(1, &["inodes", "unknown", "memory"]));
    assert_eq!(world.state.agent(&agent_id("a1")).unwrap().reason, "short of memory and inodes");
    let refused = world.give(Command::CreateSandbox(Box::new(create("web")))).unwrap_err().to_string();
    assert!(refused.contains(": 1 under memory or disk pressure"), "{refused}");
    world.must(Command::CreateSandbox(Box::new(CreateSandbox { wait: Some(5 * SECOND), ..create("web") })));

    let revision = world.state.revision();
    world.must(report(1, &["memory", "inodes"]));
    world.must(report(2, &[]));
    assert_eq!(world.state.revision(), revision, "a repeat and another incarnation change nothing");
    world.must(report(1, &[]));
    assert_eq!(world.state.sandbox_named(&name("web")).unwrap().status.phase, Phase::Allocated);
}

#[test]
fn pressure_needs_version_17_and_keeps_its_bytes() {
    assert!(World::of_version(16).give(report(1, &["disk"])).is_err());
    let mut bytes = Vec::new();
    encoding::encode_into(&EventKind::AgentPressureChanged(Pressure::of(&["disk", "inodes"])), &mut bytes);
    assert_eq!(hex(&bytes), "2b0106");
}

#[test]
fn an_evicted_sandbox_is_not_recreated() {
    let evicted = || ReportedState::Evicted { reason: "short of disk".into() };
    let exited = ReportedState::Exited {
        exit_code: None,
        reason: "evicted: says the program".into(),
        expired: false,
        lease_over: false,
    };
    for (version, state, is_recreated) in
        [(17, evicted(), false), (CLUSTER_VERSION, evicted(), false), (CLUSTER_VERSION, exited, true)]
    {
        let mut world = World::of_version(version);
        world.must(Command::RegisterAgent(Box::new(agent("a1", 4))));
        let create = CreateSandbox { failure_policy: FailurePolicy::AutoRecreate, ..create("web") };
        world.must(Command::CreateSandbox(Box::new(create)));
        let id = world.state.sandbox_named(&name("web")).unwrap().id.clone();
        let (agent, incarnation) = (agent_id("a1"), incarnation(1, 1));
        world.must(Command::Report(Report {
            agent,
            incarnation,
            sandbox_id: id.clone(),
            generation: 1,
            state,
        }));
        assert_eq!(world.state.sandbox(&id).unwrap().status.is_recoverable(), is_recreated);
    }
}
