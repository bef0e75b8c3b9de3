//! Allocations that reserve less than their limits.

use super::*;
use crate::tests::templates::jobs::{input, submit};

fn plain(text: &str, cpu_millis: u64, memory_bytes: u64) -> CreateSandbox {
    container(text, amounts(cpu_millis, memory_bytes), &[])
}

fn reserved(world: &World) -> Resources {
    let allocated = world.state.capacity().allocated;
    amounts(allocated.cpu_millis, allocated.memory_bytes)
}

#[test]
fn capacity_counts_reservations_and_quotas_count_limits() {
    let mut world = fleet([host("a1", 100, &[])]);
    world.must(ratios("", 20_000, 4_000));
    for number in 0..16 {
        world.must(make(plain(&format!("s{number}"), 1_000, 2_000)));
    }
    assert_eq!(world.named("s0").reservation(), Some(amounts(50, 500)));
    assert_eq!(reserved(&world), amounts(800, 8_000));
    assert_eq!(world.state.agent(&agent_id("a1")).unwrap().limits, amounts(16_000, 32_000));
    assert_eq!(world.state.usage(&label("default")).memory_bytes, 32_000);
    assert!(world.rejection(make(plain("more", 1_000, 2_000))).contains("insufficient free memory"));
    assert!(world.rejection(make(plain("huge", 8_001, 0))).contains("insufficient total capacity"));
    world.must(make(plain("unlimited", 0, 0)));
    assert_eq!(world.named("unlimited").status.held[0].allotment, None);
    assert!(explained(&mut world, by_name("s0")).contains("It reserves 50m of its CPU limit of 1000m and "));
    assert_snapshot_has_same_indexes(&world.state);
}

#[test]
fn a_ratio_is_from_1_to_1000() {
    let mut world = fleet([]);
    for (cpu, memory, field) in [(999, 1_000, "cpu"), (1_000, 1_000_001, "memory"), (0, 1_000, "cpu")] {
        let rejection = world.rejection(ratios("a", cpu, memory));
        assert!(
            rejection.contains(&format!("rules.{field}_overcommit_millis: must be a ratio from 1")),
            "{rejection}"
        );
    }
    world.must(ratios("a", 1_000, 1_000_000));
    world.must(quota("a", |_, rules| rules.overcommit = Some(Overcommit::new(Some(None), Some(None)))));
    assert_eq!(world.state.own_quota(Some(&label("a"))), None);
}

#[test]
fn a_new_ratio_applies_only_to_later_allocations() {
    let mut world = fleet([host("a1", 4, &[])]);
    world.must(ratios("", 4_000, 1_000));
    world.must(make(plain("box", 4_000, 100)));
    world.settle();
    world.must(ratios("", 1_000, 1_000));
    assert_eq!(reserved(&world), amounts(1_000, 100));
    world.must(Command::ResetSandbox(by_name("box")));
    assert_eq!(reserved(&world), amounts(5_000, 200));
    let sandbox = world.named("box");
    world.must(report(&sandbox, ReportedState::Absent));
    assert_eq!((reserved(&world), world.named("box").reservation()), (amounts(4_000, 100), None));
}

#[test]
fn jobs_the_memory_of_virtual_machines_and_older_agents_reserve_in_full() {
    let reservation_on = |agent: AgentSpec, request: Request| {
        let mut world = fleet([agent]);
        world.must(ratios("", 2_000, 2_000));
        world.run(&request).0.unwrap();
        reserved(&world)
    };
    let sandbox = || plain("box", 1_000, 1_000);
    let mut machines = host("a1", 4, &[]);
    machines.capabilities.as_mut().unwrap().features.insert(Capabilities::VIRTUAL_MACHINES.into());
    assert_eq!(reservation_on(host("a1", 4, &[]), request(sandbox())), amounts(500, 500));
    assert_eq!(reservation_on(machines, request(sandbox())), amounts(500, 1_000));
    assert_eq!(reservation_on(capable_agent("a1", 4), request(sandbox())), amounts(1_000, 1_000));
    assert_eq!(reservation_on(host("a1", 4, &[]), submit(sandbox(), "job", input(0))), amounts(1_000, 1_000));
}

#[test]
fn waiting_sandboxes_follow_the_ratios_of_their_namespace() {
    let mut world = fleet([host("a1", 8, &[])]);
    let demand = |world: &World| world.state.pool_demands().next().unwrap().1.waiting.cpu_millis;
    world.must(make(plain("a/first", 7_000, 0)));
    world.must(waiting(plain("a/next", 4_000, 0)));
    world.must(ratios("b", 2_000, 1_000));
    world.must(waiting(plain("b/1", 4_000, 0)));
    world.must(waiting(plain("b/2", 4_000, 0)));
    assert_eq!(demand(&world), 8_000);
    let lacks = explanation(&mut world, "b/1").agents.remove(0).lacks;
    assert_eq!(lacks, ["insufficient CPU (2000m to reserve for a limit of 4000m, 1000m free)"]);

    // The older sandbox with the same limits does not block them.
    world.must(ratios("b", 4_000, 1_000));
    assert_snapshot_has_same_indexes(&world.state);
    world.run_housekeeping();
    assert_eq!(["a/next", "b/1", "b/2"].map(|text| agent_of(&world, text).is_some()), [false, true, false]);
    assert_eq!(demand(&world), 5_000);
}

#[test]
fn a_resize_reserves_with_the_current_ratios() {
    let mut world = fleet([host("a1", 4, &[])]);
    world.must(make(plain("other", 5_000, 0)));
    world.must(make(plain("box", 1_000, 1_000)));
    world.settle();
    world.must(ratios("", 2_000, 4_000));
    assert!(world.rejection(resize(by_name("box"), amounts(6_001, 0))).contains("at most 6000m of CPU"));
    assert!(world.rejection(resize(by_name("box"), amounts(0, 8_001))).contains("of memory for it"));
    world.must(resize(by_name("box"), amounts(6_000, 0)));
    assert_eq!(
        (world.named("box").reservation(), reserved(&world)),
        (Some(amounts(3_000, 250)), amounts(8_000, 250))
    );
    world.must(ratios("", 1_000, 1_000));
    world.must(resize(by_name("box"), amounts(2_000, 0)));
    assert_eq!((world.named("box").reservation(), reserved(&world)), (None, amounts(7_000, 1_000)));
}

#[test]
fn a_claim_gets_the_reservation_of_its_claimer_or_passes_the_instance_over() {
    let mut world = fleet([host("a1", 8, &[])]);
    world.must(ratios("platform", 10_000, 1_000));
    world.must(ratios("thrifty", 50_000, 1_000));
    world.must(define("platform/py", template_of(plain("py", 5_000, 0)), 4, 4));
    world.settle();
    assert_eq!(reserved(&world).cpu_millis, 2_000);
    assert_eq!(world.created(from_platform("py", "thrifty/1")).reservation(), Some(amounts(100, 0)));

    let Ok(Outcome::Sandbox { sandbox: job, .. }) =
        world.run(&submit(from("py", "platform/job"), "job", input(0))).0
    else {
        panic!("the job is rejected")
    };
    assert_eq!((job.spec.template.is_claimed(), job.reservation()), (true, None));
    assert_eq!(reserved(&world).cpu_millis, 6_100);

    assert!(world.rejection(make(from_platform("py", "full/1"))).contains("insufficient free CPU"));
    assert_eq!(world.pool("platform/py").ready, 2);
}

#[test]
fn a_drain_moves_a_sandbox_to_where_its_reservation_fits() {
    let mut world = fleet([host("a1", 4, &[]), host("a2", 4, &[])]);
    world.must(ratios("a", 8_000, 1_000));
    world.must(make(CreateSandbox {
        failure_policy: FailurePolicy::AutoRecreate,
        ..plain("a/box", 8_000, 0)
    }));
    world.must(make(plain("b/large", 7_000, 0)));
    world.settle();
    world.must(Command::DrainAgent {
        agent: agent_id("a1"),
        reason: String::new(),
        deadline: None,
        terminate: false,
    });
    world.run_housekeeping();
    assert_eq!(agent_of(&world, "a/box").unwrap(), "a2");
    assert_eq!(world.state.agent(&agent_id("a2")).unwrap().free().cpu_millis, 0);
}

#[test]
fn a_busy_agent_gets_only_what_fits_nowhere_else() {
    let mut world = fleet([host("a1", 4, &[]), host("a2", 1, &[]), host("a3", 4, &[])]);
    world.around.busy.insert(agent_id("a1"));
    world.around.disconnected.insert(agent_id("a3"));
    world.around.images.insert("busybox".into(), vec![agent_id("a1")]);
    for (text, agent) in [("first", "a2"), ("second", "a1")] {
        world.must(make(plain(text, 0, 0)));
        assert_eq!(agent_of(&world, text).unwrap(), agent);
    }
}

#[test]
fn explain_says_when_slots_are_the_limit() {
    let mut world = fleet([host("a1", 1, &[])]);
    world.must(make(plain("first", 4_000, 0)));
    world.must(waiting(plain("small", 4_000, 0)));
    world.must(waiting(plain("large", 4_001, 0)));
    let small = explanation(&mut world, "small");
    assert!(small.summary.contains("Slots are the limit"), "{}", small.summary);
    assert!(small.advice[0].contains("--slots above 1"), "{:?}", small.advice);
    assert!(!explained(&mut world, by_name("large")).contains("Slots"));
}
