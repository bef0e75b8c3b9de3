//! Uploads, names and garbage collection.

use super::*;

#[test]
fn names_have_one_form() {
    let parsed = |text: &str| text.parse::<ImageName>().map(|name| name.to_string()).ok();
    for text in ["python", "library/python", "docker.io/python:latest", "index.docker.io/library/python"] {
        assert_eq!(parsed(text).as_deref(), Some("python:latest"));
    }
    for text in ["localhost:5000/a/b:V1.0", "_a___b-:x", &format!("{}:1", "a".repeat(382))] {
        assert_eq!(parsed(text).as_deref(), Some(text));
    }
    for text in ["", "App", "a:", "a//b", "../a", "a:1:2", "a b", "a@sha256:0", "a/b:1/c", &"a".repeat(378)] {
        assert_eq!(parsed(text), None, "{text}");
    }
    assert_eq!(digest(0xab).to_string().parse(), Ok(digest(0xab)));
    assert!(format!("sha256:{}", "AB".repeat(32)).parse::<BlobDigest>().is_err());
}

#[test]
fn blobs_need_a_store_and_a_current_cluster() {
    let [reserve, _] = upload(1, Uuid::nil());
    assert!(World::new().rejection(reserve.clone()).starts_with("NO_VOLUME_STORE"));
    assert!(World::of_version(11).rejection(reserve.clone()).contains("version"));
    let mut world = with_store();
    world.must(reserve);
    assert!(world.rejection(store("s3://other")).contains("blobs are being uploaded"));
    let of_size = |bytes| on_blob(BlobAction::Reserve { object: Uuid::nil(), bytes, renew: true });
    world.must(of_size(MAX_BLOB_BYTES));
    assert!(world.rejection(of_size(MAX_BLOB_BYTES + 1)).contains("at most 64 GiB"));
}

#[test]
fn an_expired_upload_is_never_recorded() {
    let (mut world, [reserve, commit]) = (with_store(), upload(9, Uuid::nil()));
    world.must(reserve);
    world.collect_blobs(Some(0));
    assert_eq!(world.storage(), 9);
    world.wait(301);
    assert_eq!(world.state.namespaces_with_garbage(world.now).count(), 1);
    world.collect_blobs(None);
    assert_eq!((world.storage(), world.state.catalog_namespaces().count()), (0, 0));
    for command in [commit, on_blob(BlobAction::Reserve { object: Uuid::nil(), bytes: 9, renew: true })] {
        assert!(world.rejection(command).contains("the upload has expired"));
    }
}

#[test]
fn a_delete_frees_the_quota_at_once_and_does_not_break_a_push() {
    let mut world = with_store();
    let change = QuotaChange { storage_bytes: Some(Some(110)), ..QuotaChange::default() };
    world.must(Command::Access(AccessCommand::SetQuota { namespace: label("default"), change }.into()));
    world.push_image("old", &[1, 100]);
    assert!(world.rejection(upload(50, Uuid::nil())[0].clone()).starts_with("QUOTA_EXCEEDED"));
    world.wait(100 * HOURS);
    world.must(untag("old"));
    assert_eq!((world.collect_blobs(None), world.storage()), (vec![1, 100], 0));
    // This push has found layer 100 before the delete.
    world.upload_blobs(&[2]);
    world.must(tag("new", &[2, 100]));
    world.wait(7 * HOURS);
    assert_eq!((world.collect_blobs(None), world.storage()), (vec![2, 100], 102));
    assert!(world.rejection(tag("old", &[1, 100])).starts_with("BLOB_NOT_FOUND"));
    assert!(world.rejection(untag("old")).starts_with("IMAGE_NOT_FOUND"));
}

#[test]
fn keeping_a_blob_restarts_its_grace_period() {
    let mut world = with_store();
    world.upload_blobs(&[1, 2, 3]);
    world.wait(5 * HOURS);
    world.must(on_blob(BlobAction::Keep(vec![
        "alias-1".into(),
        digest(2).to_string().into(),
        "unknown".into(),
    ])));
    world.wait(5 * HOURS);
    assert_eq!(world.collect_blobs(None), [1, 2]);
    assert!(world.state.intact_blob(&label("default"), "alias-1").is_some());
}

#[test]
fn only_a_damaged_blob_is_replaced_by_another_upload() {
    let mut world = with_store();
    let object =
        |world: &World| world.state.intact_blob(&label("default"), "alias-1").map(|blob| blob.object);
    world.upload_blobs(&[1]);
    let first = object(&world).unwrap();
    world.upload_blobs(&[1]);
    assert_eq!((object(&world), world.storage()), (Some(first), 1));
    let report = on_blob(BlobAction::ReportDamage(digest(1), first));
    world.must(report.clone());
    assert_eq!(object(&world), None);
    world.upload_blobs(&[1]);
    world.must(report);
    assert_ne!(object(&world).unwrap(), first);
}

#[test]
fn sandboxes_and_templates_keep_the_content_that_they_resolved() {
    let mut world = with_store();
    world.push_image("app", &[1]);
    assert_eq!(world.runs(of_image("web", "docker.io/library/app")), Some(1));
    world.push_image("app", &[2]);
    world.must(define("py", spec_of("app"), 1, 1));
    world.settle();
    world.push_image("app", &[3]);
    assert_eq!([world.runs(from("py", "warm")), world.runs(from("py", "cold"))], [Some(2); 2]);
    world.must(untag("app"));
    world.must(update("py", Some(TemplateSpec { ttl: Some(HOURS * SECOND), ..spec_of("app") }), None));
    assert_eq!([world.runs(from("py", "later")), world.runs(of_image("pulled", "app"))], [Some(2), None]);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2]);
    world.must(terminate(by_name("web")));
    world.settle();
    assert_eq!(world.collect_blobs(Some(0)), [2]);
}

#[test]
fn another_namespace_gets_only_what_was_shared() {
    let (mut world, other) = (with_store(), label("other"));
    world.push_image("app", &[1, 10]);
    assert_eq!(world.runs(of_image("other/a", &format!("app@{}", digest(1)))), None);
    assert!(world.state.readable_blob(&other, digest(10)).is_none());
    let steal = within("other", CatalogAction::Tag("mine".parse().unwrap(), content(&[1, 10])));
    assert!(world.rejection(steal).starts_with("BLOB_NOT_FOUND"));
    world.must(act(CatalogAction::Share("app".parse().unwrap())));
    world.push_image("app", &[2, 20]);
    assert_eq!(
        [world.runs(of_image("other/b", "app")), world.runs(of_image("own", "app"))],
        [Some(1), Some(2)]
    );
    assert_eq!([10, 20].map(|blob| world.state.readable_blob(&other, digest(blob)).is_some()), [true, false]);
    world.must(within("other", CatalogAction::Unshare("app".parse().unwrap())));
    assert_eq!(world.runs(of_image("other/c", "app")), None);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2, 10, 20]);
}

#[test]
fn an_older_agent_gets_neither_cluster_images_nor_builds() {
    let mut world = cluster(4);
    world.must(store("s3://bucket"));
    world.push_image("app", &[1, 2]);
    assert!(
        world.rejection(Command::CreateSandbox(of_image("web", "app").into())).contains("\"cluster-images\"")
    );
    assert!(world.rejection(start(1, "app")).contains("\"builds\""));
    assert!(
        world
            .rejection(Command::CreateSandbox(from("base", "x").into()))
            .contains("`sandkeeper template install base`")
    );
}

#[test]
fn a_push_does_not_change_what_an_existing_template_runs() {
    let mut world = with_store();
    world.must(define("py", spec_of("python"), 1, 1));
    world.push_image("python", &[1]);
    world.push_image("mine", &[2]);
    world.settle();
    assert!(world.state.images_in_use().is_empty());
    let mut own = from("py", "own");
    own.spec.template_mut().image = "mine".into();
    assert_eq!(
        [from("py", "warm"), from("py", "cold"), own].map(|create| world.runs(create)),
        [None, None, Some(2)]
    );
}

#[test]
fn deleted_images_are_not_free_storage() {
    let mut world = with_store();
    let change = QuotaChange { storage_bytes: Some(Some(110)), ..QuotaChange::default() };
    world.must(Command::Access(AccessCommand::SetQuota { namespace: label("default"), change }.into()));
    for blob in 100..105 {
        world.push_image("app", &[blob]);
        world.must(untag("app"));
    }
    assert_eq!(world.collect_blobs(None), [103, 104]);
}

#[test]
fn a_prune_spares_the_finished_layers_of_a_push() {
    let (mut world, [reserve, commit]) = (with_store(), upload(2, Uuid::nil()));
    world.upload_blobs(&[1]);
    world.must(reserve);
    assert_eq!(world.collect_blobs(Some(0)), [1]);
    world.must(commit);
    assert!(world.collect_blobs(Some(0)).is_empty());
}

#[test]
fn an_agent_needs_only_the_blobs_of_its_work() {
    let mut world = with_store();
    for blob in 1..=4 {
        world.push_image(&format!("app{blob}"), &[blob]);
    }
    world.runs(of_image("web", "app1"));
    world.must(define("py", spec_of("app2"), 0, 0));
    world.must(act(CatalogAction::Share("app3".parse().unwrap())));
    let needs = |world: &World, agent: &AgentSpec| {
        [1, 2, 3, 4].map(|blob| world.state.agent_needs_blob(agent, &label("default"), digest(blob)))
    };
    let own = world.state.agent(&agent_id("a1")).unwrap().spec.clone();
    assert_eq!(needs(&world, &own), [true, true, true, false]);
    world.must(start(1, "new"));
    assert_eq!(needs(&world, &own), [true; 4]);
    assert_eq!(needs(&world, &agent("a2", 1)), [false, false, true, false]);
}

#[test]
fn a_built_image_is_rolled_out_until_the_instances_with_the_old_one_are_gone() {
    let (mut world, namespace) = (with_store(), label("default"));
    let rolls_out = |world: &World| {
        world
            .state
            .is_rolling_out_build(&namespace, world.state.build(&namespace, Uuid::from_u128(1)).unwrap())
    };
    world.must(define("app", spec_of("old"), 1, 1));
    world.upload_blobs(&[1, 2, 10]);
    world.must(start(1, "app"));
    world.settle();
    world.must(finish(1, Ok(&[10])));
    assert!(rolls_out(&world) && world.pool("app").ready == 1);
    world.settle();
    assert_eq!(world.clone().runs(from("app", "mine")), Some(10));
    world.must(update("app", Some(spec_of("later")), None));
    assert!(!rolls_out(&world), "a later rollout is not the build's");
}
