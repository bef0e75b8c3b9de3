//! Blobs, cluster images and builds. A blob's digest and size both derive from one small number.

mod builds;
mod containers;
mod images;
mod indexes;
mod jobs;
mod kept_files;
mod layers;
mod new_image;

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::tests::golden::{hex, unhex};
use crate::tests::seeded;

/// One entry, and then the snapshot chunks of its state. Never regenerate it.
const VERSION_12: &str = include_str!("../../golden/version-12.hex");
const HOURS: i64 = 3_600;

fn builder(id: &str) -> Command {
    let mut agent = capable_agent(id, 8);
    agent
        .capabilities
        .as_mut()
        .unwrap()
        .features
        .extend([Capabilities::BUILDS, Capabilities::CLUSTER_IMAGES].map(Into::into));
    Command::RegisterAgent(Box::new(agent))
}

fn store(url: &str) -> Command {
    Command::Volume(VolumeCommand::ConfigureStore { url: url.into() }.into())
}

fn with_store() -> World {
    let mut world = World::new();
    world.must(builder("a1"));
    world.must(store("s3://bucket"));
    world
}

fn digest(blob: u8) -> BlobDigest {
    BlobDigest([blob; 32])
}

fn within(namespace: &str, action: CatalogAction) -> Command {
    Command::Catalog(CatalogCommand { namespace: label(namespace), action }.into())
}

fn act(action: CatalogAction) -> Command {
    within("default", action)
}

fn on_blob(action: BlobAction) -> Command {
    act(CatalogAction::Blob(action))
}

fn upload(blob: u8, object: Uuid) -> [Command; 2] {
    let (bytes, alias) = (blob.into(), Some(format!("alias-{blob}").into()));
    [
        BlobAction::Reserve { object, bytes, renew: false },
        BlobAction::Commit { object, digest: digest(blob), bytes, alias },
    ]
    .map(on_blob)
}

/// The first blob is the manifest.
fn content(blobs: &[u8]) -> Arc<ImageContent> {
    let (media_type, all) = ("manifest".into(), blobs.iter().copied().map(digest).collect());
    Arc::new(ImageContent { digest: digest(blobs[0]), media_type, base: None, blobs: all })
}

fn tag(name: &str, blobs: &[u8]) -> Command {
    act(CatalogAction::Tag(name.parse().unwrap(), content(blobs)))
}

fn untag(name: &str) -> Command {
    act(CatalogAction::Untag(name.parse().unwrap()))
}

fn of_image(sandbox: &str, image: &str) -> CreateSandbox {
    let mut create = create(sandbox);
    create.spec.request_id = sandbox.parse().unwrap();
    create.spec.template_mut().image = image.into();
    create
}

fn spec_of(image: &str) -> TemplateSpec {
    let mut spec = spec("serve");
    Arc::make_mut(&mut spec.instance.template).image = image.into();
    spec
}

/// A build of an image and a template. Its request is blob 1, and its context is blob 2.
fn start(id: u128, name: &str) -> Command {
    let input = BuildInput {
        contexts: vec![digest(2)],
        secrets: Some("sealed".into()),
        template: Some(spec_of("scratch")),
        warm: None,
        timeout: 4 * HOURS * SECOND,
    };
    act(CatalogAction::StartBuild(Box::new(NewBuild {
        id: Uuid::from_u128(id),
        sandbox: CreateSandbox { wait: Some(60 * SECOND), ..of_image("build", "scratch") },
        request: digest(1),
        images: vec![name.parse().unwrap()],
        templates: vec![label(name)],
        labels: [("by", "test")].into(),
        input,
    })))
}

fn finish(id: u128, image: Result<&[u8], &str>) -> Command {
    let image =
        image.map(content).map_err(|why| BuildFailure { message: why.into(), line: 3, exit_code: Some(7) });
    act(CatalogAction::FinishBuild { id: Uuid::from_u128(id), image, log: Some(digest(1)) })
}

impl World {
    fn upload_blobs(&mut self, blobs: &[u8]) {
        for blob in blobs {
            for command in upload(*blob, self.around.new_uuid()) {
                self.must(command);
            }
        }
    }

    fn push_image(&mut self, name: &str, blobs: &[u8]) {
        self.upload_blobs(blobs);
        self.must(tag(name, blobs));
    }

    /// Collects until nothing changes, and returns the blobs that are left.
    fn collect_blobs(&mut self, older_than: Option<i64>) -> Vec<u8> {
        let mut before = 0;
        while std::mem::replace(&mut before, self.state.revision()) != before {
            self.must(act(CatalogAction::Collect { older_than }));
        }
        self.state.blobs().map(|(_, blob)| blob.digest.0[0]).collect()
    }

    fn storage(&self) -> u64 {
        self.state.usage(&label("default")).storage_bytes
    }

    /// The manifest that a new sandbox runs.
    fn runs(&mut self, create: CreateSandbox) -> Option<u8> {
        self.created(create).spec.template.cluster_image.as_ref().map(|image| image.digest.0[0])
    }
}

fn reloaded(state: &State) -> State {
    State::from_snapshot_chunks(state.snapshot_chunks().map(Ok::<_, !>)).unwrap()
}

#[test]
fn version_12_matches_its_golden_file() {
    let lines: Vec<_> = VERSION_12.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    assert!(reloaded(&state) == state);
    assert!(state.find_image(&label("other"), "app").unwrap().is_shared);
    assert_eq!(
        state.sandbox_named(&name("web")).unwrap().spec.template.cluster_image.as_ref().unwrap().digest,
        digest(255)
    );
    let results: Vec<_> =
        state.builds(&label("default")).map(|build| Some(build.result()?.image.is_ok())).collect();
    assert_eq!(results, [Some(true), Some(false), None]);
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn whatever_is_referred_to_exists_and_is_charged(steps in prop::collection::vec((0..14_u8, 3..7_u8, 0..3_u8), 60)) {
        let (mut world, default) = (with_store(), label("default"));
        for (step, blob, index) in steps {
            let (text, blobs) = (format!("n{index}"), [blob, 10 + blob % 2]);
            if matches!(step, 0 | 1 | 7 | 8) {
                world.upload_blobs(&[1, 2, blobs[0], blobs[1]]);
            }
            let _ = world.give(match step {
                0..=2 => tag(&text, &blobs),
                3 => untag(&text),
                4 => Command::CreateSandbox(of_image(&format!("{}/{text}", ["default", "other"][usize::from(blob % 2)]), &text).into()),
                5 => terminate(by_name(&text)),
                6 => about(&text, TemplateAction::Delete),
                7 => start(index.into(), &text),
                8 => finish(index.into(), Ok(&blobs)),
                9 => act(CatalogAction::Share(text.parse().unwrap())),
                10 => act(CatalogAction::Unshare(text.parse().unwrap())),
                _ => act(CatalogAction::Collect { older_than: (index > 0).then_some(0) }),
            });
            world.wait(i64::from(index) * HOURS / 4);
            world.settle();
            let state = &world.state;
            let tagged = state.catalog_records().filter_map(|record| match record.item {
                Item::Tag(_, digest) | Item::SharedTag(_, digest) => Some(digest),
                _ => None,
            });
            for digest in state.images_in_use().iter().map(|image| image.digest).chain(tagged) {
                prop_assert!(state.image_at(&default, &ItemKey::Image(digest)).is_some());
            }
            for digest in state.referenced_blobs(&default) {
                prop_assert_eq!(state.blob(&default, digest).map(|blob| blob.state), Some(BlobState::Live));
            }
            for (_, blob) in state.blobs() {
                let is_used = state.referenced_blobs(&default).contains(&blob.digest);
                prop_assert_eq!(state.uses_blob(&default, blob.digest), is_used);
            }
            let unfinished = state.builds(&default).filter(|build| build.input().is_some());
            prop_assert_eq!(unfinished.count(), state.build_sandboxes().count());
        }
        prop_assert!(reloaded(&world.state) == world.state);
    }
}

/// Scans that check the reference counts.
impl State {
    /// The images of all sandboxes and templates.
    fn images_in_use(&self) -> std::collections::BTreeSet<&ClusterImage> {
        let of_templates = self.templates().map(|template| &template.spec.instance.template);
        let specs = self.sandboxes().map(|sandbox| &sandbox.spec.template).chain(of_templates);
        specs.filter_map(|spec| spec.cluster_image.as_deref()).collect()
    }

    /// The blobs that a namespace's images, builds and jobs refer to.
    fn referenced_blobs(&self, namespace: &Label) -> std::collections::BTreeSet<BlobDigest> {
        let mut blobs: std::collections::BTreeSet<_> =
            self.jobs_in(namespace).flat_map(Job::blobs).copied().collect();
        for record in self.catalog_from(namespace, std::ops::Bound::Unbounded) {
            match &record.item {
                Item::Image(image) => blobs.extend(&image.blobs),
                Item::Build(build) => blobs.extend(build.blobs()),
                _ => {}
            }
        }
        blobs
    }
}
