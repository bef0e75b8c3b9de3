//! A store, an image to edit, and direct access to the store's objects.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt};
use rustix::fs::FallocateFlags;
use sandkeeper_store::{Checkpoint, Collection, Error, Progress, Roots, Store, StoreUrl, Target, Upload};
use tempfile::TempDir;
use test_minio::Minio;
use uuid::Uuid;

pub const MIB: u64 = 1 << 20;
pub const BLOCK: u64 = 256 << 10;

/// Collections in tests have a retention of 7 days.
pub const RETENTION: Duration = Duration::from_hours(7 * 24);

pub struct Fixture {
    pub store: Store,
    /// The target of the most recent upload.
    pub target: Target,
    pub image: PathBuf,
    pub directory: TempDir,
    objects: Box<dyn ObjectStore>,
    writes: u64,
}

impl Fixture {
    pub async fn directory() -> Self {
        let directory = tempfile::tempdir().unwrap();
        // These characters need escaping in a URL.
        let root = directory.path().join("the store #1 %41 ü");
        let store = Store::open(&StoreUrl::directory(&root).unwrap()).await.unwrap();
        Self::new(store, Box::new(LocalFileSystem::new_with_prefix(root).unwrap()), directory)
    }

    pub async fn minio(minio: &Minio, prefix: &str) -> Self {
        let endpoint = format!("http://{}", minio.address());
        let url = format!("s3://volumes/{prefix}?endpoint={endpoint}").parse().unwrap();
        let store = Store::open_with(&url, minio.environment()).await.unwrap();
        let options =
            object_store::ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        let mut builder = AmazonS3Builder::new().with_client_options(options).with_endpoint(endpoint);
        for (name, value) in minio.environment() {
            builder = builder.with_config(name.to_lowercase().parse().unwrap(), value);
        }
        let objects = PrefixStore::new(builder.with_bucket_name("volumes").build().unwrap(), prefix);
        Self::new(store, Box::new(objects), tempfile::tempdir().unwrap())
    }

    fn new(store: Store, objects: Box<dyn ObjectStore>, directory: TempDir) -> Self {
        let image = directory.path().join("image");
        File::create(&image).unwrap().set_len(8 * MIB).unwrap();
        let target = Target { cluster: Uuid::new_v4(), owner: Uuid::new_v4(), sequence: 0 };
        Self { store, target, image, directory, objects, writes: 0 }
    }

    pub fn file(&self) -> File {
        File::options().write(true).open(&self.image).unwrap()
    }

    /// Fills a range of the image with new, incompressible data. Extends the image if necessary.
    pub fn write(&mut self, range: Range<u64>) {
        self.writes += 1;
        let mut data = vec![0; (range.end - range.start) as usize];
        blake3::Hasher::new().update(&self.writes.to_le_bytes()).finalize_xof().fill(&mut data);
        self.file().write_all_at(&data, range.start).unwrap();
    }

    pub fn punch_hole(&self, range: Range<u64>) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(self.file(), flags, range.start, range.end - range.start).unwrap();
    }

    /// The hash of the image.
    pub fn content(&self) -> blake3::Hash {
        blake3::hash(&fs::read(&self.image).unwrap())
    }

    /// Prepares an upload of the image with the next sequence number.
    pub fn next_upload(&mut self, parent: Option<&Checkpoint>) -> Upload {
        self.target.sequence += 1;
        Upload::new(self.target, &self.image, parent.map(|parent| parent.reference.clone()))
    }

    pub async fn run(&self, mut upload: Upload) -> Result<Option<Checkpoint>, Error> {
        self.store.upload(&mut upload, &Progress::default()).await
    }

    /// Uploads the image, which must differ from `parent`.
    pub async fn checkpoint(&mut self, parent: Option<&Checkpoint>) -> Checkpoint {
        let upload = self.next_upload(parent);
        self.run(upload).await.unwrap().expect("the image has changed")
    }

    /// Changes a range of the image, and uploads it.
    pub async fn change(&mut self, range: Range<u64>, parent: Option<&Checkpoint>) -> Checkpoint {
        self.write(range);
        self.checkpoint(parent).await
    }

    /// Where [`Self::restore`] writes.
    pub fn restored(&self) -> PathBuf {
        self.directory.path().join("restored")
    }

    /// Downloads a checkpoint, and returns the hash of its image.
    pub async fn restore(&self, checkpoint: &Checkpoint) -> Result<blake3::Hash, Error> {
        self.store.download(&checkpoint.reference, &self.restored(), None, &Progress::default()).await?;
        Ok(blake3::hash(&fs::read(self.restored()).unwrap()))
    }

    pub async fn assert_matches_image(&self, checkpoint: &Checkpoint) {
        assert_eq!(self.restore(checkpoint).await.unwrap(), self.content());
    }

    /// Collects garbage on the given day.
    pub async fn collect(&self, day: u64, roots: Roots) -> Result<Collection, Error> {
        let roots = || async { Ok::<_, !>(roots) };
        self.store.collect(self.target.cluster, on_day(day), RETENTION, roots).await
    }

    /// The objects whose names contain `part`, with their sizes.
    pub async fn objects(&self, part: &str) -> BTreeMap<String, u64> {
        let objects: Vec<_> = self.objects.list(None).try_collect().await.unwrap();
        let objects = objects.into_iter().map(|object| (object.location.to_string(), object.size));
        objects.filter(|(name, _)| name.contains(part)).collect()
    }

    /// The name of the only object whose name contains `part`.
    pub async fn only(&self, part: &str) -> String {
        let mut objects = self.objects(part).await;
        assert_eq!(objects.len(), 1, "{objects:?}");
        objects.pop_first().unwrap().0
    }

    pub async fn get(&self, name: &str) -> Vec<u8> {
        self.objects.get(&name.into()).await.unwrap().bytes().await.unwrap().into()
    }

    pub async fn put(&self, name: &str, bytes: &[u8]) {
        self.objects.put(&name.into(), bytes.to_vec().into()).await.unwrap();
    }

    pub async fn delete(&self, name: &str) {
        self.objects.delete(&name.into()).await.unwrap();
    }
}

pub fn on_day(day: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_hours(24 * (20_000 + day))
}

pub fn roots(checkpoints: &[&Checkpoint]) -> Roots {
    let checkpoints = checkpoints.iter().map(|checkpoint| checkpoint.reference.clone()).collect();
    Roots { checkpoints, ..Roots::default() }
}

/// Polls `future` until it is finished, or until `stop` holds at one of its await points.
pub async fn run_until<F: Future>(
    mut future: Pin<&mut F>,
    mut stop: impl FnMut() -> bool,
) -> Option<F::Output> {
    std::future::poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if stop() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    })
    .await
}
