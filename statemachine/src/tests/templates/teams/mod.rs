//! Several teams on one cluster.

mod allotments;
mod holds;
mod quota_waits;
mod rules;
mod turns;
mod usage;

use super::*;
use crate::tests::volumes::golden::replay;

/// One entry with every event and stored field of the version, and the snapshot chunks of its state. Never regenerate it.
const VERSION_16: &str = include_str!("../../golden/version-16.hex");

fn make(create: CreateSandbox) -> Command {
    Command::CreateSandbox(Box::new(create))
}

fn sized(mut create: CreateSandbox, memory_bytes: u64) -> CreateSandbox {
    create.spec.template_mut().resources.memory_bytes = memory_bytes;
    create
}

/// Changes the quota of a namespace, or with "" the default quota.
pub(super) fn quota(namespace: &str, edit: impl FnOnce(&mut QuotaChange, &mut RulesChange)) -> Command {
    let mut change = Box::<(QuotaChange, RulesChange)>::default();
    edit(&mut change.0, &mut change.1);
    Command::Access(
        AccessCommand::ChangeQuota { namespace: namespace.parse().ok(), change: Some(change) }.into(),
    )
}

fn explained(world: &mut World, target: Target) -> String {
    let Outcome::Explained(said) = world.must(Command::ExplainSandbox(target.sandbox)) else { panic!() };
    said.summary
}

/// Terminates a sandbox, and has its agent confirm that.
fn remove(world: &mut World, text: &str) {
    world.must(terminate(by_name(text)));
    world.report_all(Phase::Terminating, &ReportedState::Absent);
}

fn from_platform(template: &str, text: &str) -> CreateSandbox {
    let mut create = from(template, text);
    create.from_template.as_mut().unwrap().namespace = Some(label("platform"));
    create
}

#[test]
fn one_pool_serves_all_teams_while_it_is_shared() {
    let mut world = cluster(4);
    let (user, owner) = (world.user("a"), world.user("platform"));
    world.must(quota("", |_, rules| rules.defaults.memory_bytes = Some(Some(100))));
    world.must(quota("a", |limits, _| limits.sandboxes = Some(Some(1))));
    let mut bridged = spec("python");
    std::sync::Arc::make_mut(&mut bridged.instance.template).network.mode = Some(NetworkMode::Bridge);
    std::sync::Arc::make_mut(&mut bridged.instance.template).image = "python".into();
    world.must(define("platform/py", bridged, 2, 2));
    world.settle();
    let claim = |world: &mut World, template, text| world.call(&user, make(from_platform(template, text)));
    let unshared = claim(&mut world, "py", "a/x").unwrap_err();
    assert_eq!(claim(&mut world, "missing", "a/x").unwrap_err(), unshared);

    let share = |shared| about("platform/py", TemplateAction::Share(shared));
    assert_eq!(world.call(&owner, share(true)).unwrap_err().code(), "PERMISSION_DENIED");
    world.must(share(true));
    claim(&mut world, "py", "a/x").unwrap();
    assert!(world.named("a/x").spec.template.is_claimed());
    assert_eq!(["a", "platform"].map(|name| world.state.usage(&label(name)).memory_bytes), [100, 100]);
    assert_eq!(claim(&mut world, "py", "a/y").unwrap_err().code(), "QUOTA_EXCEEDED");
    world.must(share(false));
    assert_eq!(claim(&mut world, "py", "a/y").unwrap_err(), unshared);
}

#[test]
fn a_restore_keeps_shared_instances_from_the_owner_of_their_template() {
    let (mut world, mut with_home) = (cluster(4), spec("python"));
    with_home.instance.home = Some(OwnedVolume::default());
    world.must(define("platform/py", with_home, 2, 2));
    world.must(about("platform/py", TemplateAction::Share(true)));
    world.settle();
    let before = world.state.usage(&label("platform")).storage_bytes;
    world.must(Command::RestoreCluster { cluster_id: uuid::Uuid::max() });
    assert_eq!(world.state.usage(&label("platform")), Usage::default());
    let moved = world.state.usage(&label(&format!("restored-{}", "f".repeat(32))));
    assert_eq!((moved.sandboxes, moved.storage_bytes), (2, before));
}

#[test]
fn version_16_matches_its_golden_file() {
    for command in [quota("", |_, _| {}), about("py", TemplateAction::Share(true))] {
        assert!(World::of_version(15).rejection(command).contains("version 16"));
    }
    let state = replay(VERSION_16).1;
    assert!(state.template(&name("py")).unwrap().shared.is_some());
    assert!(state.authenticate(&TokenProof::of("old"), START).unwrap().signing_key.is_some());
    assert!(state.sandbox_named(&name("b/y")).unwrap().spec.template.lifetime_end.is_some());
    let now = state.last_time();
    assert_eq!(state.consumption(&label("b"), now, now.plus(10)).memory_bytes, 1_000);
}
