//! What all images that are loaded on demand share on one agent.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster_client::ClusterClient;
use crate::cluster_client::index::IndexClient;
use crate::store::local::{self, ContentName, Table};
use crate::{ImageName, Images, Inner, Slots};

/// The most requests of one namespace that readers wait for, for small and for large files. All namespaces together get twice as many.
const AWAITED_PER_NAMESPACE: usize = 16;
/// The same for hinted files, and for the rest.
const AHEAD_PER_NAMESPACE: usize = 3;
/// How long an image counts as damaged after a failed download. Its index may have been repaired by then.
const DAMAGED_FOR: Duration = Duration::from_mins(5);

/// A content of one namespace.
type ContentKey = (Arc<str>, ContentName);

pub(super) struct Shared {
    /// For disk space. It owns this.
    pub(super) images: Weak<Inner>,
    pub(super) store: local::Store,
    cluster: ClusterClient,
    pub(super) fetches_rest: bool,
    stop: CancellationToken,
    pub(super) awaited: Slots,
    pub(super) ahead: Slots,
    /// The tables in use, by their layer's directory. Images with a common base have it in memory once.
    tables: Mutex<HashMap<PathBuf, Weak<Table>>>,
    /// The contents that are being downloaded.
    claimed: Mutex<HashMap<ContentKey, watch::Receiver<()>>>,
    /// The uppermost layers of the images whose packs have failed, and when.
    damaged: Mutex<HashMap<PathBuf, Instant>>,
}

/// The duty to download a content. Dropping it wakes those who wait for that.
pub(super) struct Claim {
    shared: Arc<Shared>,
    key: ContentKey,
    _done: watch::Sender<()>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shared.claimed.lock().remove(&self.key);
    }
}

impl Shared {
    pub(super) fn new(
        images: &Images,
        store: local::Store,
        cluster: ClusterClient,
        fetches_rest: bool,
        stop: CancellationToken,
    ) -> Self {
        Self {
            images: Arc::downgrade(&images.0),
            store,
            cluster,
            fetches_rest,
            stop,
            awaited: Slots::new(2 * AWAITED_PER_NAMESPACE, AWAITED_PER_NAMESPACE),
            ahead: Slots::new(2 * AHEAD_PER_NAMESPACE, AHEAD_PER_NAMESPACE),
            tables: Mutex::default(),
            claimed: Mutex::default(),
            damaged: Mutex::default(),
        }
    }

    /// Runs a task that ends with the agent at the latest.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(Box::pin(task)));
    }

    /// A client for the sandboxes of `namespace` that run a cluster image.
    pub(super) fn client(&self, namespace: &str, name: &ImageName) -> IndexClient {
        let image = v1::ClusterImage {
            namespace: name.owner().unwrap_or_default().to_owned(),
            digest: name.digest().unwrap_or_default().to_owned(),
        };
        IndexClient::new(
            self.cluster.clone(),
            v1::ImageUse { namespace: namespace.to_owned(), image: Some(image) },
        )
    }

    /// The tables of the layer at `top` and those below it, the lowest first. Blocks.
    pub(super) fn tables_of(&self, top: &Path) -> io::Result<Vec<Arc<Table>>> {
        self.store.layer_stack(top)?.iter().map(|layer| self.table_of(layer)).collect()
    }

    /// Blocks.
    pub(super) fn table_of(&self, layer: &Path) -> io::Result<Arc<Table>> {
        let known = self.tables.lock().get(layer).and_then(Weak::upgrade);
        known.map_or_else(|| Ok(self.share_table(layer, local::Store::read_table(layer)?)), Ok)
    }

    pub(super) fn share_table(&self, layer: &Path, table: Table) -> Arc<Table> {
        let table = Arc::new(table);
        let mut tables = self.tables.lock();
        tables.retain(|_, table| table.strong_count() > 0);
        tables.insert(layer.to_owned(), Arc::downgrade(&table));
        table
    }

    /// Claims a content. The error closes when the current claim ends.
    pub(super) fn claim(
        self: &Arc<Self>,
        namespace: &Arc<str>,
        name: ContentName,
    ) -> Result<Claim, watch::Receiver<()>> {
        let key = (Arc::clone(namespace), name);
        let mut claimed = self.claimed.lock();
        if let Some(other) = claimed.get(&key) {
            return Err(other.clone());
        }
        let (done, waiting) = watch::channel(());
        claimed.insert(key.clone(), waiting);
        Ok(Claim { shared: Arc::clone(self), key, _done: done })
    }

    /// Makes later starts of the image with this uppermost layer unpack it whole.
    pub(super) fn note_damage(&self, top: &Path) {
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, time| time.elapsed() < DAMAGED_FOR);
        damaged.insert(top.to_owned(), Instant::now());
    }

    pub(super) fn is_damaged(&self, top: &Path) -> bool {
        self.damaged.lock().get(top).is_some_and(|time| time.elapsed() < DAMAGED_FOR)
    }
}
