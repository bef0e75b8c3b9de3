//! Quotas whose lifetimes stop sandboxes instead of terminating them.

use super::*;

/// Sets the lifetimes of the default quota, in seconds.
pub(super) fn lifetimes(default: Option<u64>, max: Option<u64>, stops: bool) -> Command {
    let mut rules = RulesChange { stop_on_expiry: Some(stops), ..RulesChange::default() };
    (rules.defaults.ttl_seconds, rules.max.ttl_seconds) = (Some(default), Some(max));
    let change = Some(Box::new((QuotaChange::default(), rules)));
    Command::Access(AccessCommand::ChangeQuota { namespace: None, change }.into())
}

fn with_ttl(text: &str, seconds: i64) -> CreateSandbox {
    CreateSandbox { expiry: Some(Expiry::After(seconds * SECOND)), ..with_home(text) }
}

impl World {
    /// Each sandbox with its phase, this many seconds later.
    fn phases_after(&mut self, seconds: i64) -> String {
        self.now = self.now.plus(seconds * SECOND);
        self.run_housekeeping();
        for phase in [Phase::Stopping, Phase::Terminating] {
            self.report_all(phase, &ReportedState::Absent);
        }
        let mut all: Vec<_> = self
            .state
            .sandboxes()
            .map(|one| format!("{} {}", one.spec.name.name, one.status.phase_name()))
            .collect();
        all.sort();
        all.join(", ")
    }
}

#[test]
fn each_start_begins_a_new_lifetime_and_only_a_callers_ttl_deletes_files() {
    assert!(World::of_version(16).rejects(lifetimes(None, None, true)).contains("version 17"));
    let mut world = storeless();
    world.must(lifetimes(Some(60), Some(100), true));
    for create in [with_home("box"), with_ttl("own", 500), create("plain")] {
        world.launch(create);
    }
    assert_eq!(world.sandbox("box").end_time(), None, "its agent must not terminate it");
    assert_eq!(world.phases_after(61), "box STOPPED, own RUNNING");
    assert_eq!(world.phases_after(40), "box STOPPED, own STOPPED");
    assert_eq!(world.phases_after(400), "box STOPPED");
    world.must(start("box"));
    world.hear("box", running());
    let update = SandboxUpdate { expire_time: Some(None), ..SandboxUpdate::default() };
    world.must(Command::UpdateSandbox { target: by_name("box"), update });
    assert_eq!([99, 2].map(|seconds| world.phases_after(seconds)), ["box RUNNING", "box STOPPED"]);
}

#[test]
fn turning_it_on_keeps_the_files_of_existing_sandboxes() {
    for (default, max) in [(None, Some(100)), (Some(60), None), (Some(60), Some(100))] {
        let mut world = storeless();
        world.must(lifetimes(default, max, false));
        for create in [with_home("box"), with_ttl("own", 50), with_home("stopped"), create("plain")] {
            world.launch(create);
        }
        world.must(stop("stopped"));
        assert_eq!(world.clone().phases_after(1_000), "");
        let mut removed_first = world.clone();
        for stops in [false, true] {
            removed_first.must(lifetimes(None, None, stops));
        }
        assert_eq!(removed_first.phases_after(1_000).split(", ").count(), 3);
        world.must(lifetimes(default, max, true));
        assert_eq!(world.phases_after(1_000), "box STOPPED, own STOPPED, stopped STOPPED");
    }
}
