//! Downloads the contents of one image for one namespace: what a reader waits for, what earlier starts have read, and the rest.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use sandkeeper_agent_base::metrics::{ByteCounter, ON_DEMAND};
use sandkeeper_async::{Backoff, blocking};
use sandkeeper_proto::v1;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::batches::{BATCH_BYTES, Batch, batches, neighbours, ranges};
use super::shared::{Claim, Shared};
use crate::cluster_client::index::IndexClient;
use crate::disk_space::{Reservation, Urgency};
use crate::store::local::{Content, ContentName, Contents, Receiver, Table, is_damage};
use crate::{ImageError, ImageName};

/// A download up to this size needs no reservation while the disk has space.
const UNRESERVED_BYTES: u64 = 2 << 20;
/// The most compressed bytes that hints fetch.
const MAX_HINTED_BYTES: u64 = 256 << 20;
/// Hinted files that are requested at once, which hides the round trips.
const PARALLEL_BATCHES: usize = 2;
/// The rest is fetched only after this long without a missing file.
const QUIET: Duration = Duration::from_secs(2);
/// Or after this many missing files: such a program reads much of the image, and would pay a round trip for each.
const MANY_MISSES: usize = 512;
/// How long a loader outlasts its last container, for the next one.
const LINGER: Duration = Duration::from_secs(30);
/// How long a count of the present contents is reused.
const COUNT_VALID_FOR: Duration = Duration::from_secs(1);
/// The most messages that are written in one step.
const CHUNKS_PER_WRITE: usize = 8;

/// Whose image a loader downloads.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Subject {
    pub(super) namespace: Arc<str>,
    pub(super) image: ImageName,
    /// The directory of the uppermost layer.
    pub(super) top: PathBuf,
}

/// The loaders that exist.
pub(super) struct Loaders {
    pub(super) shared: Arc<Shared>,
    by_subject: Mutex<HashMap<Subject, Weak<Loader>>>,
}

impl Loaders {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, by_subject: Mutex::default() }
    }

    /// The loader of an image whose layers are in the store.
    pub(super) async fn open(&self, subject: Subject) -> Result<Arc<Loader>, ImageError> {
        let shared = Arc::clone(&self.shared);
        let top = subject.top.clone();
        let tables = self.shared.store.run(move |_| shared.tables_of(&top)).await?;
        let client = self.shared.client(&subject.namespace, &subject.image);
        self.start(subject, tables, client).await
    }

    /// Starts a loader, unless the subject has one. `tables`: the lowest first.
    pub(super) async fn start(
        &self,
        subject: Subject,
        tables: Vec<Arc<Table>>,
        client: IndexClient,
    ) -> Result<Arc<Loader>, ImageError> {
        let namespace = Arc::clone(&subject.namespace);
        let contents = self.shared.store.run(move |store| store.contents(&namespace)).await?;
        let mut by_subject = self.by_subject.lock();
        by_subject.retain(|_, loader| loader.strong_count() > 0);
        if let Some(loader) = by_subject.get(&subject).and_then(Weak::upgrade) {
            return Ok(loader);
        }
        let loader = Arc::new(Loader {
            shared: Arc::clone(&self.shared),
            subject: subject.clone(),
            tables,
            contents,
            bulk: client.with_own_connection(),
            client,
            hinted: OnceLock::new(),
            containers: AtomicUsize::new(0),
            is_working: Mutex::new(true),
            last_miss: Mutex::new(Instant::now()),
            misses: AtomicUsize::new(0),
            error: Mutex::default(),
            present: tokio::sync::Mutex::default(),
        });
        by_subject.insert(subject, Arc::downgrade(&loader));
        self.shared.spawn(Arc::clone(&loader).work());
        Ok(loader)
    }
}

pub(super) struct Loader {
    shared: Arc<Shared>,
    subject: Subject,
    tables: Vec<Arc<Table>>,
    contents: Contents,
    /// For small requests that readers wait for.
    client: IndexClient,
    /// For all others, so that those do not queue behind them.
    bulk: IndexClient,
    /// The paths of the hints, once they have arrived.
    hinted: OnceLock<HashSet<u32>>,
    containers: AtomicUsize,
    /// Whether [`Self::work`] runs.
    is_working: Mutex<bool>,
    last_miss: Mutex<Instant>,
    /// The requests that readers have waited for.
    misses: AtomicUsize,
    /// The latest failure, until a download succeeds.
    error: Mutex<String>,
    /// The bytes of the present contents, and when they were counted.
    present: tokio::sync::Mutex<Option<(u64, Instant)>>,
}

/// Why contents have not arrived.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("the image has no such file")]
    Unknown,
    #[error("{}", .0.message())]
    Cluster(#[from] Status),
    #[error("cannot store a file of the image: {0}")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Space(#[from] ImageError),
}

impl FetchError {
    fn is_damage(&self) -> bool {
        match self {
            Self::Cluster(status) => matches!(status.code(), Code::DataLoss | Code::NotFound),
            Self::Disk(error) => is_damage(error),
            Self::Unknown | Self::Space(_) => false,
        }
    }
}

/// Counts a container while it uses a loader.
pub(super) struct Attachment(pub(super) Arc<Loader>);

impl Drop for Attachment {
    fn drop(&mut self) {
        self.0.containers.fetch_sub(1, Relaxed);
    }
}

impl Loader {
    pub(super) fn attach(self: Arc<Self>) -> Attachment {
        let mut is_working = self.is_working.lock();
        self.containers.fetch_add(1, Relaxed);
        if !std::mem::replace(&mut *is_working, true) {
            self.shared.spawn(Arc::clone(&self).work());
        }
        drop(is_working);
        Attachment(self)
    }

    fn find(&self, name: ContentName) -> Option<(&Arc<Table>, usize)> {
        self.tables.iter().rev().find_map(|table| Some((table, table.find(name)?)))
    }

    /// The hash of the path of a content.
    pub(super) fn path_of(&self, name: ContentName) -> Option<u32> {
        self.find(name).map(|(table, number)| table.contents[number].path)
    }

    pub(super) fn is_hinted(&self, path: u32) -> bool {
        self.hinted.get().is_some_and(|hinted| hinted.contains(&path))
    }

    fn layers(&self) -> Vec<String> {
        self.tables.iter().map(|table| table.layer.clone()).collect()
    }

    /// Tells the control nodes which paths a container has read.
    pub(super) async fn report(&self, paths: &[u32]) {
        self.client.report(&self.layers(), paths).await;
    }

    /// Returns once the content is in the store.
    pub(super) async fn fetch(self: Arc<Self>, name: ContentName) -> Result<(), FetchError> {
        let (table, number) = self.find(name).ok_or(FetchError::Unknown)?;
        // Large files have their own slots and connection, so that no small one waits behind them.
        let is_small = table.contents[number].length <= BATCH_BYTES / 4;
        let (kind, client) = if is_small { ("small", &self.client) } else { ("large", &self.bulk) };
        loop {
            *self.last_miss.lock() = Instant::now();
            let slot = self.shared.awaited.take(kind, &self.subject.namespace).await;
            let claim = match self.shared.claim(&self.subject.namespace, name) {
                Ok(claim) => claim,
                Err(mut other) => {
                    drop(slot);
                    // Nothing is ever sent. If that download has failed, this one takes over.
                    let _ = other.changed().await;
                    continue;
                }
            };
            let contents = self.contents.clone();
            if blocking(move || contents.has(name)).await {
                return Ok(());
            }
            self.misses.fetch_add(1, Relaxed);
            let wanted = [(table.contents[number], claim)].into();
            self.read_around(table, number);
            return self.download(client, &table.pack, wanted, &ON_DEMAND.awaited_bytes).await;
        }
    }

    /// Starts to download the neighbours of a content, unless many such downloads keep the link busy already.
    fn read_around(self: &Arc<Self>, table: &Arc<Table>, number: usize) {
        let Some(slot) = self.shared.awaited.take("around", &self.subject.namespace).now_or_never() else {
            return;
        };
        let loader = Arc::clone(self);
        let table = Arc::clone(table);
        let contents = self.contents.clone();
        self.shared.spawn(async move {
            let _slot = slot;
            let batch = blocking(move || {
                let numbers = neighbours(&table.contents, number, |content| !contents.has(content.name));
                Batch { table, numbers }
            });
            // A reader that needs one of them repeats the attempt.
            let _ = loader.download_batch(batch.await).await;
        });
    }

    /// Claims those contents that are neither present nor being downloaded.
    async fn claim_missing(&self, batch: Batch) -> VecDeque<(Content, Claim)> {
        let shared = Arc::clone(&self.shared);
        let namespace = Arc::clone(&self.subject.namespace);
        let contents = self.contents.clone();
        blocking(move || {
            let all = batch.numbers.into_iter().map(|number| batch.table.contents[number]);
            let missing = all.filter(|content| !contents.has(content.name));
            missing
                .filter_map(|content| Some((content, shared.claim(&namespace, content.name).ok()?)))
                .collect()
        })
        .await
    }

    /// Downloads contents of one pack in one request. Each claim ends as soon as its content is stored.
    async fn download(
        &self,
        client: &IndexClient,
        pack: &str,
        wanted: VecDeque<(Content, Claim)>,
        counter: &ByteCounter,
    ) -> Result<(), FetchError> {
        let result = self.try_download(client, pack, wanted, counter).await;
        match &result {
            Ok(()) => self.error.lock().clear(),
            Err(error) => {
                if error.is_damage() {
                    self.shared.note_damage(&self.subject.top);
                }
                let text = error.to_string();
                if std::mem::replace(&mut *self.error.lock(), text.clone()) != text {
                    tracing::warn!(image = %self.subject.image, %error, "cannot download files of an image");
                }
            }
        }
        result
    }

    async fn try_download(
        &self,
        client: &IndexClient,
        pack: &str,
        mut wanted: VecDeque<(Content, Claim)>,
        counter: &ByteCounter,
    ) -> Result<(), FetchError> {
        let contents: Vec<_> = wanted.iter().map(|(content, _)| *content).collect();
        let size = contents.iter().map(|content| content.size.next_multiple_of(4_096)).sum();
        let _reservation = self.reserve(size).await?;
        let mut chunks = client.read(pack, ranges(&contents)).ready_chunks(CHUNKS_PER_WRITE);
        let mut receiver = Receiver::new(self.contents.clone(), contents)?;
        while let Some(chunks) = chunks.next().await {
            let chunks = chunks.into_iter().collect::<Result<Vec<_>, _>>()?;
            counter.inc_by(chunks.iter().map(|chunk| chunk.len() as u64).sum());
            receiver = blocking(move || {
                chunks.iter().try_for_each(|chunk| receiver.write(chunk)).map(|()| receiver)
            })
            .await?;
            wanted.drain(..wanted.len() - receiver.remaining());
        }
        Ok(receiver.finish()?)
    }

    /// Makes room for contents by evicting unused images, as the whole image would. A busy agent has no other space.
    async fn reserve(&self, bytes: u64) -> Result<Option<Reservation>, FetchError> {
        let store = self.shared.store.clone();
        // Reservations take turns, and an eviction takes long.
        if bytes <= UNRESERVED_BYTES && blocking(move || store.check_space(bytes)).await.is_ok() {
            return Ok(None);
        }
        let images =
            self.shared.images.upgrade().ok_or_else(|| Status::cancelled("the agent is stopping"))?;
        Ok(Some(images.reserve_bytes(&self.subject.image, bytes, Urgency::Needed).await?))
    }

    /// Downloads a batch that nobody waits for.
    async fn download_ahead(&self, batch: Batch, kind: &str) -> Result<(), FetchError> {
        let _slot = self.shared.ahead.take(kind, &self.subject.namespace).await;
        self.download_batch(batch).await
    }

    async fn download_batch(&self, batch: Batch) -> Result<(), FetchError> {
        let table = Arc::clone(&batch.table);
        let wanted = self.claim_missing(batch).await;
        if wanted.is_empty() {
            Ok(())
        } else {
            self.download(&self.bulk, &table.pack, wanted, &ON_DEMAND.ahead_bytes).await
        }
    }

    /// Fetches the hinted files, and then the rest while a container runs. Keeps the loader for a while after that.
    async fn work(self: Arc<Self>) {
        if self.hinted.get().is_none() {
            self.fetch_hinted().await;
        }
        let mut has_rest = self.shared.fetches_rest;
        let mut backoff = Backoff::new(QUIET, Duration::from_mins(1));
        let mut last_used = Instant::now();
        loop {
            if self.containers.load(Relaxed) > 0 {
                has_rest =
                    has_rest && (self.shared.is_damaged(&self.subject.top) || !self.fetch_rest().await);
                last_used = Instant::now();
            }
            {
                let mut is_working = self.is_working.lock();
                if self.containers.load(Relaxed) == 0 && last_used.elapsed() > LINGER {
                    *is_working = false;
                    return;
                }
            }
            sleep(if has_rest && self.containers.load(Relaxed) > 0 { backoff.advance() } else { QUIET })
                .await;
        }
    }

    async fn fetch_hinted(&self) {
        // Without hints the files come one by one.
        let hints = self.bulk.hints(&self.layers()).await.unwrap_or_default();
        let hinted = self.hinted.get_or_init(|| hints.into_iter().collect());
        let mut bytes = 0;
        let is_wanted = |content: &Content| {
            // One large file, such as a Git pack, must not crowd out the many small ones.
            let fits = hinted.contains(&content.path) && content.length <= (MAX_HINTED_BYTES - bytes) / 2;
            bytes += if fits { content.length } else { 0 };
            fits
        };
        let downloads: Vec<_> = batches(&self.tables, is_wanted)
            .into_iter()
            .map(|batch| self.download_ahead(batch, "hinted"))
            .collect();
        let mut downloads = stream::iter(downloads).buffer_unordered(PARALLEL_BATCHES);
        while let Some(Ok(())) = downloads.next().await {}
    }

    /// Goes through all contents once, unless the last container ends. Returns whether the image is complete.
    async fn fetch_rest(&self) -> bool {
        for batch in batches(&self.tables, |_| true) {
            loop {
                let quiet_at = *self.last_miss.lock() + QUIET;
                if quiet_at <= Instant::now() || self.misses.load(Relaxed) >= MANY_MISSES {
                    break;
                }
                sleep_until(quiet_at).await;
            }
            if self.containers.load(Relaxed) == 0 || self.download_ahead(batch, "rest").await.is_err() {
                return false;
            }
        }
        let tables = self.tables.clone();
        let contents = self.contents.clone();
        let top = self.subject.top.clone();
        // Another download may have had some of them, and failed.
        blocking(move || {
            present_bytes(&tables, &contents) == total_bytes(&tables) && contents.mark_complete(&top).is_ok()
        })
        .await
    }

    /// The statistics, apart from the awaited files.
    pub(super) async fn stats(&self) -> v1::ImageStats {
        let mut counted = self.present.lock().await;
        let total_bytes = total_bytes(&self.tables);
        let present_bytes = match *counted {
            Some((bytes, time)) if bytes == total_bytes || time.elapsed() < COUNT_VALID_FOR => bytes,
            _ => {
                let tables = self.tables.clone();
                let contents = self.contents.clone();
                counted.insert((blocking(move || present_bytes(&tables, &contents)).await, Instant::now())).0
            }
        };
        v1::ImageStats {
            present_bytes,
            total_bytes,
            error: self.error.lock().clone(),
            ..v1::ImageStats::default()
        }
    }
}

fn total_bytes(tables: &[Arc<Table>]) -> u64 {
    tables.iter().flat_map(|table| &table.contents).map(|content| content.size).sum()
}

/// Blocks.
fn present_bytes(tables: &[Arc<Table>], contents: &Contents) -> u64 {
    let all = tables.iter().flat_map(|table| &table.contents);
    all.filter(|content| contents.has(content.name)).map(|content| content.size).sum()
}
