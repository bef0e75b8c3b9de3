//! Jobs, and creates with a queue timeout, wait for their quota.

use super::*;
use crate::tests::templates::jobs::{finish, input, judge, submit};

fn memory_quota(bytes: u64) -> Command {
    quota("a", |limits, _| limits.memory_bytes = Some(Some(bytes)))
}

fn limited(bytes: u64) -> World {
    let mut world = judge(16);
    world.must(memory_quota(bytes));
    world
}

fn job(world: &mut World, bytes: u64) -> SandboxId {
    let id = world.state.revision().to_string();
    world.submitted(sized(create("a/job"), bytes), &id)
}

fn waits(world: &World, id: &SandboxId) -> bool {
    world.state.sandbox(id).unwrap().status.phase == Phase::Pending
}

fn end(world: &mut World, id: &SandboxId) {
    world.must(finish(id, ""));
    world.report_all(Phase::Terminating, &ReportedState::Absent);
}

fn with_home(create: CreateSandbox) -> CreateSandbox {
    let home = Some(OwnedVolume { size_bytes: Some(1 << 30), from: None });
    CreateSandbox { volumes: Some(Box::new(VolumeRequests { home, ..VolumeRequests::default() })), ..create }
}

fn queued(text: &str, bytes: u64) -> CreateSandbox {
    CreateSandbox {
        queue: Some(50 * SECOND),
        expiry: Some(Expiry::After(5 * SECOND)),
        ..with_home(sized(create(text), bytes))
    }
}

#[test]
fn a_waiting_job_uses_no_part_of_any_quota_and_is_no_demand() {
    for limit in [
        memory_quota(100),
        quota("a", |limits, _| limits.sandboxes = Some(Some(1))),
        quota("a", |limits, _| limits.storage_bytes = Some(Some(1 << 30))),
    ] {
        let mut world = judge(16);
        world.must(limit);
        let jobs = ["1", "2", "3"].map(|id| world.submitted(with_home(sized(create("a/job"), 100)), id));
        let foreign = world.submitted(with_home(sized(create("b/job"), 100)), "4");
        assert!(!waits(&world, &foreign));
        assert!(world.state.clone().bare().whole().unwrap() == world.state);
        assert!(explained(&mut world, by_id(&jobs[2])).contains("is at its quota"));
        assert!(
            world.rejection(Command::StopSandbox { target: by_id(&jobs[2]), grace: None }).contains("quota")
        );
        for (id, waiting) in jobs.iter().zip([2, 1, 0]) {
            let Usage { sandboxes, memory_bytes, storage_bytes, .. } = world.state.usage(&label("a"));
            assert_eq!((sandboxes, memory_bytes, storage_bytes), (1, 100, 1 << 30));
            assert_eq!((waits(&world, id), world.state.count_waiting_for_quota()), (false, waiting));
            assert!(world.state.pool_demands().all(|(_, demand)| demand.waiting.slots == 0));
            end(&mut world, id);
        }
    }
}

#[test]
fn a_raised_quota_starts_jobs_and_the_rest_time_out() {
    let mut world = limited(100);
    let jobs = [100; 3].map(|bytes| job(&mut world, bytes));
    world.must(memory_quota(200));
    assert_eq!(world.state.next_deadline(), Some(world.state.last_time()));
    world.run_housekeeping();
    assert_eq!(jobs.each_ref().map(|id| waits(&world, id)), [false, false, true]);
    world.wait(61);
    world.run_housekeeping();
    assert!(world.result(&jobs[2]).unwrap().error.contains("waited too long for quota"));
}

#[test]
fn what_can_never_fit_is_rejected_and_the_queue_is_bounded() {
    let mut world = limited(1_000);
    world.must(quota("a", |limits, _| limits.sandboxes = Some(Some(1))));
    for bytes in 1..=257 {
        job(&mut world, bytes);
    }
    for (bytes, is_permanent) in [(0, true), (1_001, true), (258, false)] {
        let rejection = world.run(&submit(sized(create("a/job"), bytes), "x", input(0))).0.unwrap_err();
        assert_eq!(
            (rejection.code(), Quota::never_admits(&rejection.to_string())),
            ("QUOTA_EXCEEDED", is_permanent)
        );
    }
    job(&mut world, 257);
    assert!(world.rejection(make(queued("b/huge", 8_001))).contains("insufficient total capacity"));
    assert!(World::of_version(16).rejection(make(queued("b/early", 1))).contains("version 17"));
}

#[test]
fn a_job_larger_than_every_agent_is_demand_until_a_larger_agent_joins() {
    let mut world = judge(16);
    let (large, small) = (job(&mut world, 8_001), job(&mut world, 100));
    assert_eq!((waits(&world, &large), waits(&world, &small)), (true, false));
    assert!(world.state.sandbox(&large).unwrap().status.reason.contains("insufficient total capacity"));
    assert_eq!(world.state.pool_demands().next().unwrap().1.waiting.memory_bytes, 8_001);

    let mut larger = AgentSpec::clone(&world.state.agent(&agent_id("a1")).unwrap().spec);
    (larger.agent_id, larger.capacity.memory_bytes) = (agent_id("a2"), 16_000);
    world.must(Command::RegisterAgent(Box::new(larger)));
    world.settle();
    assert_eq!(world.state.sandbox(&large).unwrap().status.phase, Phase::Running);
}

#[test]
fn a_large_job_blocks_smaller_ones_while_it_waits_for_jobs() {
    let mut world = limited(300);
    world.must(make(sized(create("a/box"), 100)));
    let (large, overtakes) = (job(&mut world, 300), job(&mut world, 100));
    assert!(!waits(&world, &overtakes));
    remove(&mut world, "a/box");
    let late = job(&mut world, 100);
    end(&mut world, &overtakes);
    assert_eq!((waits(&world, &large), waits(&world, &late)), (false, true));
}

#[test]
fn warm_instances_give_up_their_quota_and_a_shared_one_is_not_claimed_beyond_it() {
    let (mut world, mut warm) = (limited(300), spec("python"));
    std::sync::Arc::make_mut(&mut warm.instance.template).resources.memory_bytes = 100;
    world.must(define("a/py", warm.clone(), 3, 3));
    world.must(define("platform/py", warm, 1, 1));
    world.settle();
    let id = world.submitted(from_platform("py", "a/job"), "1");
    world.run_housekeeping();
    assert_eq!((waits(&world, &id), world.state.count_in(Phase::Terminating)), (true, 1));
    world.settle();
    assert_eq!((waits(&world, &id), world.pool("a/py").ready), (false, 2));
}

#[test]
fn a_create_that_waits_in_vain_leaves_nothing_and_can_be_repeated() {
    let mut world = limited(100);
    world.must(make(sized(create("a/box"), 100)));
    let before = world.state.usage(&label("a"));
    for _ in 0..2 {
        let id = world.created(queued("a/late", 100)).id.clone();
        world.wait(49);
        world.run_housekeeping();
        assert_eq!(world.created(CreateSandbox { queue: None, ..queued("a/late", 100) }).id, id);
        world.wait(2);
        world.run_housekeeping();
        assert_eq!(world.state.usage(&label("a")), before);
    }
}

#[test]
fn a_sandbox_that_has_waited_stays_only_if_it_is_confirmed() {
    let mut world = limited(200);
    for (text, bytes) in [("a/box", 200), ("a/kept", 100), ("a/orphan", 100), ("b/prompt", 100)] {
        world.must(make(CreateSandbox { expiry: None, ..queued(text, bytes) }));
    }
    remove(&mut world, "a/box");
    world.settle();
    let update = SandboxUpdate { expire_time: Some(None), ..SandboxUpdate::default() };
    world.must(Command::UpdateSandbox { target: by_name("a/kept"), update });
    let mut restored = world.clone();
    restored.must(Command::RestoreCluster { cluster_id: uuid::Uuid::max() });
    for (mut world, keeps_orphan) in [(world, false), (restored, true)] {
        world.wait(31);
        world.settle();
        let exists =
            ["a/kept", "b/prompt", "a/orphan"].map(|text| world.state.sandbox_named(&name(text)).is_some());
        assert_eq!(exists, [true, true, keeps_orphan]);
    }
}

#[test]
fn a_large_create_is_not_overtaken_at_the_quota() {
    let mut world = limited(200);
    world.must(make(sized(create("a/box"), 100)));
    world.must(make(queued("a/large", 200)));
    assert!(
        world
            .rejection(make(CreateSandbox { queue: Some(0), ..queued("a/small", 100) }))
            .contains("older work")
    );
    world.must(make(queued("a/small", 100)));
    remove(&mut world, "a/box");
    assert_eq!(
        ["a/large", "a/small"].map(|text| world.named(text).status.phase),
        [Phase::Allocated, Phase::Pending]
    );
}

#[test]
fn a_job_behind_one_that_gets_no_agent_blocks_only_at_times() {
    let mut world = limited(9_000);
    for bytes in [8_001, 8_000] {
        job(&mut world, bytes);
    }
    let early = job(&mut world, 100);
    world.wait(31);
    let late = job(&mut world, 100);
    assert_eq!((waits(&world, &early), waits(&world, &late)), (false, true));
}
