//! Sandboxes that are paused when they expire.

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// An entry, and the snapshot chunks of its state. The entry creates a sandbox with an expiry policy, replaces that, and stops the sandbox.
const VERSION_13: &str = include_str!("../golden/version-13.hex");

/// A retention of 1,000 s, and 50 s after a resume.
fn policy(action: IdleAction) -> ExpiryPolicy {
    ExpiryPolicy { paused_retention: Some(1_000 * SECOND), ..ExpiryPolicy::new(action, 50 * SECOND) }
}

fn automatic() -> ExpiryPolicy {
    ExpiryPolicy { auto_resume: true, ..policy(IdleAction::Suspend) }
}

/// The create with a TTL of 100 s.
fn expiring(create: CreateSandbox, policy: ExpiryPolicy) -> CreateSandbox {
    let options = SandboxOptions { on_expiry: Some(policy), ..create.spec.template.options().clone() };
    CreateSandbox { expiry: Some(Expiry::After(100 * SECOND)), ..with_options(create, options) }
}

fn with_running(create: CreateSandbox) -> World {
    let mut world = cluster(1);
    world.created(create);
    world.settle();
    world
}

fn set_policy(policy: Option<ExpiryPolicy>) -> Command {
    let update = SandboxUpdate { on_expiry: Some(policy), ..SandboxUpdate::default() };
    Command::UpdateSandbox { target: by_name("web"), update }
}

impl World {
    /// The phase of `web` after this many seconds, and the seconds until its expiry.
    fn web_after(&mut self, seconds: i64) -> (&'static str, Option<i64>) {
        self.wait(seconds);
        self.run_housekeeping();
        let chunks = self.state.snapshot_chunks().map(Ok::<_, !>);
        assert!(State::from_snapshot_chunks(chunks).unwrap() == self.state);
        let Some(web) = self.state.sandbox_named(&name("web")) else { return ("gone", None) };
        let left = web.status.expire_time.map(|time| (time.0 - self.now.0 + SECOND / 2).div_euclid(SECOND));
        (web.status.phase_name(), left)
    }
}

#[test]
fn every_pause_and_resume_moves_the_expiry() {
    let mut world = with_running(expiring(create("web"), policy(IdleAction::Suspend)));
    let web = world.named("web");
    assert_eq!(
        web.end_time(),
        Some(web.created.plus(1_100 * SECOND)),
        "the agent must not stop it at its TTL"
    );
    assert_eq!(world.web_after(99), ("RUNNING", Some(1)));
    assert_eq!(world.web_after(2), ("SUSPENDED", Some(1_000)));
    let web = world.named("web");
    assert_eq!((web.end_time(), web.wakes_on_use()), (web.status.expire_time, false));

    world.must(Command::ResumeSandbox(by_name("web")));
    assert_eq!(world.web_after(10), ("RUNNING", Some(40)));
    world.must(Command::SuspendSandbox(by_name("web")));
    assert_eq!(world.web_after(999), ("SUSPENDED", Some(1)));
    assert_eq!(world.web_after(2), ("gone", None));
}

#[test]
fn a_sandbox_is_stopped_and_kept_without_a_retention() {
    let mut world = with_running(expiring(create("web"), ExpiryPolicy::new(IdleAction::Stop, 50 * SECOND)));
    assert_eq!(world.named("web").end_time(), None);
    assert_eq!(world.web_after(101), ("STOPPING", None));
    world.report_all(Phase::Stopping, &ReportedState::Absent);
    assert_eq!(world.web_after(1_000_000), ("STOPPED", None));
    world.must(Command::StartSandbox { target: by_name("web"), mode: None, wait: false, queue: None });
    assert_eq!(world.web_after(0), ("ALLOCATED", Some(50)));
}

#[test]
fn use_resumes_a_suspended_sandbox_but_not_a_stopped_one() {
    let mut world = with_running(expiring(create("web"), automatic()));
    assert!(!world.named("web").wakes_on_use());
    world.must(Command::SuspendSandbox(by_name("web")));
    assert!(world.named("web").wakes_on_use());
    world.must(Command::StopSandbox { target: by_name("web"), grace: None });
    assert!(!world.named("web").wakes_on_use());
}

#[test]
fn an_idle_timeout_leaves_the_expiry_alone() {
    let sleepy = with_options(create("web"), idle(IdleAction::Suspend));
    let mut world = with_running(expiring(sleepy, policy(IdleAction::Suspend)));
    world.report_all(Phase::Running, &ReportedState::Idle);
    assert_eq!((world.web_after(90), world.named("web").wakes_on_use()), (("SUSPENDED", Some(10)), true));
    assert_eq!((world.web_after(11), world.named("web").wakes_on_use()), (("SUSPENDED", Some(1_000)), false));
}

#[test]
fn a_lost_sandbox_is_paused_when_it_returns_or_ends_with_its_retention() {
    let mut world = with_running(expiring(create("web"), policy(IdleAction::Suspend)));
    world.must(Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) });
    assert_eq!(world.web_after(200), ("LOST", Some(-100)));
    assert_eq!(world.clone().web_after(901), ("gone", None));
    world.must(Command::RegisterAgent(Box::new(capable_agent("a1", 1))));
    world.report_all(Phase::Lost, &running());
    assert_eq!(world.web_after(0), ("SUSPENDED", Some(1_000)));
}

#[test]
fn a_failed_sandbox_without_volumes_is_terminated_when_it_expires() {
    let mut world = with_running(expiring(create("web"), policy(IdleAction::Suspend)));
    world.report_all(Phase::Running, &ReportedState::StartFailed { reason: "no".into() });
    assert_eq!(world.web_after(101), ("gone", None));
}

#[test]
fn a_sandbox_that_has_failed_while_it_was_paused_restarts_with_a_ttl() {
    let mut world = with_running(expiring(create("web"), policy(IdleAction::Suspend)));
    world.must(Command::SuspendSandbox(by_name("web")));
    world.report_all(Phase::Running, &ReportedState::StartFailed { reason: "no".into() });
    assert_eq!(world.web_after(0), ("FAILED", Some(1_000)));
    world.must(Command::ResetSandbox(by_name("web")));
    assert_eq!(world.web_after(0), ("ALLOCATED", Some(50)));
}

#[test]
fn a_create_with_a_policy_claims_a_warm_instance() {
    let mut world = cluster(10);
    world.must(define("py", spec("serve"), 1, 1));
    world.settle();
    assert!(world.created(expiring(from("py", "web"), automatic())).spec.template.is_claimed());
    assert_eq!(world.web_after(101), ("SUSPENDED", Some(1_000)));
}

#[test]
fn an_update_replaces_or_removes_the_policy() {
    let mut world = with_running(expiring(create("web"), policy(IdleAction::Stop)));
    world.must(set_policy(Some(ExpiryPolicy { paused_retention: Some(7 * SECOND), ..automatic() })));
    assert_eq!(world.clone().web_after(101), ("SUSPENDED", Some(7)));
    world.must(set_policy(None));
    assert_eq!(world.web_after(101), ("gone", None));
}

#[test]
fn a_policy_needs_valid_times_a_capable_agent_and_version_13() {
    let mut world = cluster(1);
    for (policy, field) in [
        (ExpiryPolicy { resume_ttl: 0, ..automatic() }, "resume_ttl"),
        (ExpiryPolicy { paused_retention: Some(i64::MAX), ..automatic() }, "paused_retention"),
        (ExpiryPolicy { action: IdleAction::Stop, ..automatic() }, "auto_resume"),
    ] {
        assert!(world.rejection(request(expiring(create("web"), policy)).command).contains(field));
        assert!(world.rejection(set_policy(Some(policy))).contains(field));
    }
    let valid = || request(expiring(create("web"), automatic())).command;
    assert!(World::of_version(12).rejection(valid()).contains("13"));

    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(AgentSpec { capabilities: None, ..capable_agent("a1", 1) })));
    assert!(world.rejection(valid()).starts_with("NO_CAPACITY"));
    world.created(create("web"));
    assert!(world.rejection(set_policy(Some(automatic()))).contains("lacks the capability"));
}

#[test]
fn version_13_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_13.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    assert_eq!(state.sandbox_named(&name("web")).unwrap().expiry_policy(), Some(automatic()));
}

#[test]
fn an_idle_sandbox_stays_idle_while_its_agent_is_lost() {
    // In the older cluster, only the reason says that it is idle.
    for version in [17, CLUSTER_VERSION] {
        let register = || Command::RegisterAgent(Box::new(capable_agent("a1", 1)));
        let mut world = World::of_version(version);
        world.must(register());
        world.created(expiring(
            with_options(create("web"), idle(IdleAction::Suspend)),
            policy(IdleAction::Suspend),
        ));
        world.settle();
        world.report_all(Phase::Running, &ReportedState::Idle);
        world.must(Command::UpgradeCluster { version: CLUSTER_VERSION });
        world.must(Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) });
        assert_eq!(world.web_after(10), ("LOST", Some(90)));
        world.must(register());
        world.report_all(Phase::Lost, &running());
        assert_eq!(world.web_after(10), ("SUSPENDED", Some(80)));
        assert!(world.named("web").wakes_on_use());
    }
}
