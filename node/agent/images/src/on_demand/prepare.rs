//! Turns the index of an image into layers of placeholders. A start waits for nothing else.

use std::collections::HashMap;
use std::io::Read;
use std::sync::{Arc, Weak};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use oci_spec::image::Arch;
use parking_lot::Mutex;
use sandkeeper_image_format::manifest::digest;
use sandkeeper_proto::v1;

use super::fallback::Fallback;
use super::loader::{Loaders, Subject};
use super::shared::Shared;
use crate::cluster_client::index::IndexClient;
use crate::disk_space::Urgency;
use crate::pull::{Pull, Source};
use crate::resolve::Resolved;
use crate::store::local::{self, MAX_INDEX_BYTES, Table, on_demand_id};
use crate::store::{Layer, Leased, Store, UnpackError, evictable_labels};
use crate::{Image, ImageName, Images, KEPT_FOR, Progress};

/// The most images that are remembered. Another one costs its next start a few round trips.
const MAX_REMEMBERED: usize = 1_024;
/// The most lists of entries that one image downloads at once.
const PARALLEL_LISTS: usize = 4;
/// The most bytes of all lists of an image, which are in memory together.
const MAX_ALL_LIST_BYTES: usize = 2 * MAX_INDEX_BYTES;

/// The images that are being prepared, and those that were.
#[derive(Default)]
pub(super) struct Preparations {
    turns: Mutex<HashMap<ImageName, Weak<tokio::sync::Mutex<()>>>>,
    prepared: Mutex<HashMap<ImageName, Arc<Image>>>,
}

/// A layer of placeholders.
struct Planned {
    /// It has the id of the placeholders.
    layer: Layer,
    index: v1::LayerIndex,
}

/// A planned layer with its table.
struct Opened {
    layer: Layer,
    table: Arc<Table>,
    /// `None`: the store has the layer.
    tar: Option<Box<dyn Read + Send>>,
    list_bytes: usize,
}

impl Preparations {
    pub(super) fn is_running(&self, name: &ImageName) -> bool {
        self.turns.lock().get(name).is_some_and(|turn| turn.strong_count() > 0)
    }

    /// Callers take turns, because each has only its own namespace's right to the index.
    pub(super) async fn obtain(
        &self,
        images: &Images,
        loaders: &Arc<Loaders>,
        namespace: &str,
        name: &ImageName,
    ) -> Result<Arc<Image>, Fallback> {
        let shared = &loaders.shared;
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name.clone(), Arc::downgrade(&turn));
            turn
        };
        let _turn = turn.lock().await;
        let known = self.prepared.lock().get(name).cloned();
        if let Some(image) =
            known.filter(|image| !shared.is_damaged(&shared.store.layer_path(&image.chain_id)))
            && images.0.resolve(name).await?.is_some()
            && images.0.store.is_unpacked(&image.chain_id).await?
        {
            return Ok(image);
        }
        let client = shared.client(namespace, name);
        let index = client.index().await?;
        if index.layers.is_empty() {
            return Err(if index.why_not.is_empty() {
                "it has no layers".into()
            } else {
                index.why_not.into()
            });
        }
        let Leased { store, lease } = images.0.store.for_image(name).leased(KEPT_FOR).await?;
        let preparation = Preparation { images, loaders, store: &store, client, namespace, name };
        let prepared = Box::pin(preparation.run(&index.layers)).await;
        // The collection that ends a lease reads the whole store, for which no start should wait.
        shared.spawn(lease.end());
        let image = prepared?;
        let mut prepared = self.prepared.lock();
        if prepared.len() == MAX_REMEMBERED {
            prepared.clear();
        }
        prepared.insert(name.clone(), Arc::clone(&image));
        Ok(image)
    }
}

struct Preparation<'a> {
    images: &'a Images,
    loaders: &'a Arc<Loaders>,
    /// It has the image's scope and a lease.
    store: &'a Store,
    client: IndexClient,
    namespace: &'a str,
    name: &'a ImageName,
}

impl Preparation<'_> {
    async fn run(&self, index: &[v1::LayerIndex]) -> Result<Arc<Image>, Fallback> {
        let inner = &self.images.0;
        let shared = &self.loaders.shared;
        let Store::Local(store) = self.store else {
            return Err("its agent keeps images in containerd".into());
        };
        let cluster = inner.cluster.get().ok_or("its agent is not connected to a cluster")?;
        let owner = self.name.owner().ok_or("it is not a cluster image")?;
        let pull = Pull {
            images: inner,
            store: self.store,
            name: self.name,
            source: Source::Cluster(cluster, owner),
            urgency: Urgency::Needed,
            progress: &Progress::default(),
            namespace: self.namespace,
        };
        let target = pull.documents().await?.target;
        let resolved =
            inner.read(self.name, &target.digest).await?.ok_or("it was evicted during the start")?;
        if *resolved.config.architecture() != Arch::default() {
            // Only its programs tell whether it can run.
            return Err("it is for another architecture".into());
        }
        let planned = plan(&resolved, index)?;
        let chain_id = planned.last().ok_or("it has no layers")?.layer.chain_id.clone();
        let top = store.layer_path(&chain_id);
        if shared.is_damaged(&top) {
            return Err("its agent has found its index damaged".into());
        }
        // This bounds the memory of lists. A whole image takes much longer to unpack, so these have their own slots.
        let _slot = inner.unpacking.take("placeholders", self.namespace).await;
        let opened = self.open_all(shared, store, planned).await?;
        let tables = opened.iter().map(|opened| Arc::clone(&opened.table)).collect();
        // The hinted files download while the placeholders are written.
        let subject = Subject { namespace: self.namespace.into(), image: self.name.clone(), top };
        let _loader = self.loaders.start(subject, tables, self.client.clone()).await?;
        self.add_layers(store, opened).await?;
        self.store.set_name(&self.name.to_string(), &target, evictable_labels()).await?;
        Ok(Arc::new(Image { chain_id, ..Arc::unwrap_or_clone(resolved.image(self.name)) }))
    }

    async fn open_all(
        &self,
        shared: &Arc<Shared>,
        store: &local::Store,
        planned: Vec<Planned>,
    ) -> Result<Vec<Opened>, Fallback> {
        let opening: Vec<_> = planned.into_iter().map(|planned| self.open(shared, store, planned)).collect();
        let mut opening = stream::iter(opening).buffered(PARALLEL_LISTS);
        let mut all = Vec::new();
        let mut bytes = 0;
        while let Some(opened) = opening.try_next().await? {
            bytes += opened.list_bytes + size_of_val(&opened.table.contents[..]);
            if bytes > MAX_ALL_LIST_BYTES {
                return Err(format!("its index exceeds {} MiB", MAX_ALL_LIST_BYTES >> 20).into());
            }
            all.push(opened);
        }
        Ok(all)
    }

    async fn open(
        &self,
        shared: &Arc<Shared>,
        store: &local::Store,
        planned: Planned,
    ) -> Result<Opened, Fallback> {
        let Planned { layer, index } = planned;
        let path = store.layer_path(&layer.chain_id);
        let shared = Arc::clone(shared);
        if self.store.lease_layer(&layer.chain_id).await? {
            let table = store.run(move |_| shared.table_of(&path)).await?;
            return Ok(Opened { layer, table, tar: None, list_bytes: 0 });
        }
        let whole = std::iter::once(0..MAX_INDEX_BYTES as u64).collect();
        let list = self.client.read(&index.entries, whole).try_collect::<Vec<_>>().await?.concat();
        let list_bytes = list.len();
        let opened = store.run(move |store| {
            if digest(&list) != index.entries {
                return Err(std::io::Error::other("a list of entries does not match its digest"));
            }
            let mut entries = store.open_entries(list)?;
            if entries.diff_id != layer.diff_id {
                return Err(std::io::Error::other("a list of entries is that of another layer"));
            }
            entries.table.layer = index.layer;
            entries.table.pack = index.pack;
            Ok(Opened {
                layer,
                table: shared.share_table(&path, entries.table),
                tar: Some(entries.tar),
                list_bytes,
            })
        });
        Ok(opened.await?)
    }

    async fn add_layers(&self, store: &local::Store, layers: Vec<Opened>) -> Result<(), Fallback> {
        let inner = &self.images.0;
        let new = layers.iter().filter(|opened| opened.tar.is_some());
        // Directories take most of the space, which comes to about ten times that of the list.
        let estimate = new.map(|opened| 3 * opened.list_bytes as u64).sum();
        let _reservation = inner.reserve_space(self.name, estimate, Urgency::Needed).await?;
        let mut below = String::new();
        for Opened { layer, table, tar, .. } in layers {
            if let Some(tar) = tar {
                store.add_placeholders(&layer, &below, table, tar).await.map_err(|error| match error {
                    UnpackError::Store(error) => Fallback::from(error),
                    UnpackError::Corrupt(why) => {
                        format!("its agent could not apply its index ({why})").into()
                    }
                })?;
            }
            below = layer.chain_id;
        }
        Ok(())
    }
}

fn plan(image: &Resolved, index: &[v1::LayerIndex]) -> Result<Vec<Planned>, Fallback> {
    let mut planned = Vec::<Planned>::new();
    for layer in &image.layers {
        let index = index
            .iter()
            .find(|index| index.layer == layer.blob.digest)
            .ok_or("one of its layers has no index")?;
        let below = planned.last().map_or("", |below| &below.layer.chain_id);
        let chain_id = on_demand_id(layer, below, &format!("{} {}", index.entries, index.pack));
        planned.push(Planned { layer: Layer { chain_id, ..layer.clone() }, index: index.clone() });
    }
    Ok(planned)
}
