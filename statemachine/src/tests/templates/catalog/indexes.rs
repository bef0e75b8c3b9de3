//! The indexes of images.

use super::*;

fn indexer(id: &str) -> Command {
    let mut command = builder(id);
    let Command::RegisterAgent(agent) = &mut command else { panic!() };
    agent.capabilities.as_mut().unwrap().features.insert(Capabilities::INDEX_IMAGES.into());
    command
}

fn image(manifest: u8) -> ClusterImage {
    ClusterImage::new(&label("default"), digest(manifest))
}

fn assign(manifest: u8, agent: &str) -> Command {
    act(CatalogAction::Index(digest(manifest), IndexAction::Assign(agent_id(agent))))
}

/// The index has the blobs 20 and 30.
fn finish_index(manifest: u8, agent: &str, result: Result<(), &str>) -> Command {
    let layers = vec![LayerIndex::new(digest(10), digest(20), digest(30))];
    let result = result.map(|()| layers).map_err(str::to_owned);
    act(CatalogAction::Index(digest(manifest), IndexAction::Finish(agent_id(agent), result)))
}

/// The agents `a2` and `a3` can index the image `app`, which has the manifest 5.
fn with_image() -> World {
    let mut world = with_store();
    world.must(indexer("a2"));
    world.must(indexer("a3"));
    world.push_image("app", &[5, 10]);
    world
}

impl World {
    fn index_progress(&self) -> Option<IndexProgress> {
        self.state.image_index(&image(5)).map(|index| index.progress.clone())
    }

    /// Returns the upload.
    fn upload_for_index(&mut self, blob: u8) -> Uuid {
        let object = Uuid::from_u128(u128::from(self.state.revision()) << 64);
        self.must(on_blob(BlobAction::Reserve { object, bytes: 0, renew: false }));
        self.must(on_blob(BlobAction::CommitIndex { object, digest: digest(blob), bytes: blob.into() }));
        object
    }

    fn unassigned(&self) -> usize {
        self.state.images_to_index().count()
    }
}

#[test]
fn only_the_assigned_agent_records_an_index_which_lasts_as_long_as_its_image() {
    let mut world = with_image();
    world.must(assign(5, "a1"));
    assert_eq!((world.index_progress(), world.unassigned()), (None, 1), "a1 cannot index");
    world.must(assign(5, "a2"));
    world.must(assign(5, "a3"));
    assert!(world.rejection(finish_index(5, "a2", Ok(()))).contains("there is no blob"));
    world.upload_blobs(&[20, 30]);
    world.must(finish_index(5, "a3", Ok(())));
    assert_eq!(world.index_progress(), Some(IndexProgress::Assigned(agent_id("a2"))));
    world.must(finish_index(5, "a2", Ok(())));
    world.must(finish_index(5, "a2", Err("late")));
    world.must(tag("again", &[5, 10]));
    assert_eq!((world.index_progress(), world.unassigned()), (Some(IndexProgress::Ready), 0));
    assert_eq!(world.collect_blobs(Some(0)), [5, 10, 20, 30]);
    assert_eq!(world.storage(), 5 + 10);
    assert!(reloaded(&world.state) == world.state);

    world.must(untag("app"));
    world.must(untag("again"));
    assert_eq!(world.collect_blobs(Some(0)), [0; 0]);
    assert_eq!((world.index_progress(), world.unassigned()), (None, 0));
}

#[test]
fn an_index_counts_towards_the_quota_only_where_users_keep_its_blobs() {
    let mut world = with_image();
    let keep = |blob: u8| on_blob(BlobAction::Keep(vec![digest(blob).to_string().into()]));
    world.must(assign(5, "a2"));
    for blob in [20, 30, 40] {
        world.upload_for_index(blob);
    }
    assert_eq!(world.storage(), 5 + 10);
    world.must(finish_index(5, "a2", Ok(())));
    world.must(keep(20));
    assert_eq!(world.storage(), 5 + 10);
    world.must(keep(40));
    assert_eq!(world.storage(), 5 + 10 + 40, "no index has it");
    world.must(tag("packed", &[30]));
    assert_eq!(world.storage(), 5 + 10 + 30 + 40);
    assert!(reloaded(&world.state) == world.state);
}

#[test]
fn a_damaged_index_is_made_again() {
    let mut world = with_image();
    world.must(assign(5, "a2"));
    world.upload_for_index(20);
    let pack = world.upload_for_index(30);
    world.must(finish_index(5, "a2", Ok(())));
    world.must(on_blob(BlobAction::ReportDamage(digest(30), pack)));
    assert_eq!((world.index_progress(), world.unassigned()), (Some(IndexProgress::Waiting), 1));
    world.must(assign(5, "a3"));
    world.upload_for_index(30);
    world.must(finish_index(5, "a3", Ok(())));
    assert!(world.state.is_intact_index(&label("default"), world.state.image_index(&image(5)).unwrap()));
    assert_eq!(world.storage(), 5 + 10);
}

#[test]
fn an_assignment_lapses_with_its_lease_and_with_its_agent() {
    let mut world = with_image();
    world.must(assign(5, "a2"));
    world.wait(2 * HOURS + 1);
    // The state's time is that of its last event.
    world.upload_blobs(&[20]);
    world.must(assign(5, "a3"));
    assert_eq!(world.state.indexer_of(&image(5)), Some(&agent_id("a3")));
    let incarnation = world.state.agent(&agent_id("a3")).unwrap().spec.incarnation;
    world.must(Command::LoseAgent { agent: agent_id("a3"), incarnation });
    assert_eq!(world.unassigned(), 1);
    assert!(reloaded(&world.state) == world.state);
}

#[test]
fn naming_an_image_again_repeats_a_failed_indexing() {
    let mut world = with_image();
    world.must(assign(5, "a2"));
    world.must(finish_index(5, "a2", Err("no space")));
    assert_eq!(
        (world.index_progress(), world.unassigned()),
        (Some(IndexProgress::Failed("no space".into())), 0)
    );
    world.must(tag("app", &[5, 10]));
    assert_eq!((world.index_progress(), world.unassigned()), (Some(IndexProgress::Waiting), 1));
}

#[test]
fn another_platform_replaces_no_pack_that_sandboxes_may_read() {
    let mut world = with_image();
    world.upload_blobs(&[11, 20, 21, 30, 31]);
    world.must(assign(5, "a2"));
    world.must(finish_index(5, "a2", Ok(())));
    world.must(tag("app", &[5, 10, 11]));
    world.must(assign(5, "a3"));
    let layers = [10, 11].map(|layer| LayerIndex::new(digest(layer), digest(21), digest(31)));
    world.must(act(CatalogAction::Index(digest(5), IndexAction::Finish(agent_id("a3"), Ok(layers.into())))));
    let packs: Vec<_> =
        world.state.image_index(&image(5)).unwrap().layers.iter().map(|layer| layer.pack).collect();
    assert_eq!(packs, [digest(30), digest(31)]);
}

#[test]
fn a_builder_indexes_only_a_new_image() {
    let mut world = World::new();
    world.must(indexer("a2"));
    world.must(store("s3://bucket"));
    world.push_image("app", &[5, 10]);
    world.upload_blobs(&[1, 2, 6]);
    for (id, manifest) in [(1, 5), (2, 6)] {
        world.must(start(id, "built"));
        world.settle();
        world.must(finish(id, Ok(&[manifest, 10])));
        world.upload_blobs(&[1, 2]);
    }
    assert_eq!(world.state.indexing().collect::<Vec<_>>(), [(&image(6), &agent_id("a2"))]);
}

#[test]
fn version_19_keeps_the_bytes_of_indexes() {
    let layers = vec![LayerIndex::new(digest(1), digest(2), digest(3))];
    let all = [
        IndexProgress::Waiting,
        IndexProgress::Assigned(agent_id("a1")),
        IndexProgress::Ready,
        IndexProgress::Failed("why".into()),
    ];
    let lines = all.map(|progress| {
        let index = ImageIndex { image: digest(4), layers: layers.clone(), progress };
        let mut bytes = Vec::new();
        encoding::encode_into(&(ItemKey::Index(index.image), Item::Index(Arc::new(index))), &mut bytes);
        hex(&bytes)
    });
    insta::assert_snapshot!(lines.join("\n"));
}
