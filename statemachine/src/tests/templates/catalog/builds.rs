//! Builds.

use super::*;

impl World {
    fn build_record(&self, id: u128) -> Arc<Build> {
        Arc::clone(self.state.build(&label("default"), Uuid::from_u128(id)).unwrap())
    }

    /// Returns the build's agent.
    fn start_build(&mut self, id: u128, name: &str) -> AgentId {
        self.upload_blobs(&[1, 2]);
        self.must(start(id, name));
        self.settle();
        self.state.sandbox(&self.build_record(id).sandbox).unwrap().holder().unwrap().clone()
    }

    fn build_failure(&self, id: u128) -> String {
        self.build_record(id).result().unwrap().image.clone().unwrap_err().message
    }
}

#[test]
fn only_a_successful_build_changes_its_image_and_template() {
    let (mut world, mut old) = (with_store(), spec_of("old"));
    Arc::make_mut(&mut old.instance.template).secrets = Some([("KEY", "sealed")].into());
    world.must(define("app", old, 0, 3));
    for id in [1, 1, 2, 3] {
        world.start_build(id, "app");
    }
    assert_eq!(world.state.sandbox_count(), 3);
    world.upload_blobs(&[10, 20]);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2, 10, 20], "unfinished builds may need them");
    for command in
        [finish(1, Ok(&[10])), finish(1, Ok(&[20])), finish(2, Err("exit 7")), finish(3, Ok(&[20, 30]))]
    {
        world.must(command);
    }
    assert_eq!(world.build_failure(2), "exit 7");
    assert!(world.build_failure(3).contains("there is no blob"));
    assert!(world.rejection(finish(4, Err(""))).starts_with("BUILD_NOT_FOUND"));
    world.settle();
    assert_eq!((world.state.sandbox_count(), world.storage()), (0, 1 + 10 + 20), "the context is released");
    assert_eq!([world.runs(from("app", "a")), world.runs(of_image("b", "app"))], [Some(10); 2]);
    let template = world.state.template(&name("app")).unwrap();
    assert_eq!((template.warm.max, template.spec.instance.template.sealed().count()), (3, 1));
}

#[test]
fn an_unfinished_build_passes_reencrypted_secrets_to_its_template() {
    let (mut world, mut command) = (with_store(), start(1, "app"));
    let Command::Catalog(catalog) = &mut command else { panic!() };
    let CatalogAction::StartBuild(new) = &mut catalog.action else { panic!() };
    Arc::make_mut(&mut new.input.template.as_mut().unwrap().instance.template).secrets =
        Some([("KEY", "variable")].into());
    world.upload_blobs(&[1, 2, 10]);
    world.must(command);
    world.settle();
    world.must(world.reencryption());
    assert_eq!(world.sealed_texts(), "SEALED VARIABLE");
    world.must(finish(1, Ok(&[10])));
    assert_eq!(world.sealed_texts(), "VARIABLE");
}

#[test]
fn a_replaced_build_is_usable_for_a_while() {
    let mut world = with_store();
    world.start_build(1, "app");
    world.upload_blobs(&[10]);
    world.must(finish(1, Ok(&[10])));
    world.wait(24 * HOURS);
    world.start_build(2, "app");
    world.upload_blobs(&[20]);
    world.must(finish(2, Ok(&[20])));
    assert!(world.state.find_image(&label("default"), &format!("app@{}", digest(10))).is_some());
    for (hours, left) in [(7, &[1, 10, 20][..]), (7, &[1, 20]), (7 * 24, &[1, 20]), (7, &[20])] {
        world.wait(hours * HOURS);
        assert_eq!(world.collect_blobs(None), left);
    }
}

#[test]
fn a_build_fails_with_its_agent_a_restore_or_a_cancel() {
    for (command, why) in [
        (Command::LoseAgent { agent: agent_id("a1"), incarnation: incarnation(1, 1) }, "its sandbox is lost"),
        (Command::RestoreCluster { cluster_id: Uuid::max() }, "restored from a backup"),
        (act(CatalogAction::CancelBuild { id: Uuid::from_u128(1), log: None }), "cancelled"),
    ] {
        let mut world = with_store();
        world.start_build(1, "app");
        world.must(command);
        assert_eq!(world.build_record(1).result().is_none(), why.ends_with("lost"));
        world.wait(121);
        world.run_housekeeping();
        world.must(finish(1, Ok(&[2])));
        assert!(world.build_failure(1).contains(why), "{}", world.build_failure(1));
        assert_eq!(world.state.templates().len(), 0);
    }
}

#[test]
fn a_build_prefers_the_agent_that_has_its_cache() {
    let mut world = with_store();
    world.must(builder("a2"));
    let first = world.start_build(1, "app");
    world.must(finish(1, Err("exit 1")));
    assert_eq!(world.start_build(2, "other"), first);
    assert_eq!(world.start_build(3, "app"), first);
    assert_ne!(world.start_build(4, "third"), first, "builds of new names spread");
}

#[test]
fn a_template_that_cannot_be_recorded_is_rejected_at_the_start() {
    let mut world = with_store();
    assert!(world.rejection(start(1, "app")).starts_with("BLOB_NOT_FOUND"));
    world.upload_blobs(&[1, 2]);
    assert!(world.rejection(start(1, &"a".repeat(49))).contains("at most 48 characters"));
}

#[test]
fn an_agent_gets_only_the_build_options_and_pulls_that_it_declares() {
    let mut spec = SharedSpec { image: "app".to_owned(), ..SharedSpec::default() };
    let options = spec.options.get_or_insert_default();
    (options.always_pull, options.builder) = (Some(()), Some(BuilderNeeds::Arm64));
    let mut agent = Capabilities::new(["builds", "builds-amd64"], []);
    for feature in ["always-pull", "build-options", "builds-arm64"] {
        assert_eq!(agent.missing_for_options(&spec.shape()), Some(feature));
        agent.features.insert(feature.into());
    }
    assert_eq!(agent.missing_for_options(&spec.shape()), None);
}
