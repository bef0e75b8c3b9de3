//! Indexes the images that the control nodes assign to this agent, one at a time.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::path::Path;
use std::time::Duration;

use futures::TryStreamExt as _;
use oci_spec::image::Os;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_async::blocking;
use sandkeeper_image_format::manifest::{Digesting, Document};
use sandkeeper_proto::v1;
use sandkeeper_registry::RegistryError;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::cluster_client::{ClusterClient, is_transient};
use crate::disk_space::Urgency;
use crate::pull::Source;
use crate::store::{Store, local};
use crate::{ImageError, ImageName, Images, parse_configuration};

/// The pause before an assignment that is still listed is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// An assignment has lapsed by then.
const TIME_LIMIT: Duration = Duration::from_hours(2);
/// The most layers whose index is remembered. Another one is indexed again, with the same result.
const MAX_REMEMBERED: usize = 16_384;
/// The cluster's limit for the manifests and indexes of one image.
const MAX_DOCUMENTS: usize = 64;

/// A layer of a namespace. Only an index that this agent has made is reused, because no other can be verified.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SourceLayer {
    namespace: String,
    digest: String,
    diff_id: String,
    size: u64,
}

enum IndexError {
    /// The cluster is unavailable, or this host has a fault, such as a full disk.
    Transient(String),
    /// The reason to report.
    Failed(String),
}

impl From<Status> for IndexError {
    fn from(status: Status) -> Self {
        let why = status.message().to_owned();
        // A prune may have removed an uploaded blob.
        if is_transient(&status) || status.code() == Code::NotFound {
            Self::Transient(why)
        } else {
            Self::Failed(why)
        }
    }
}

impl From<ImageError> for IndexError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::NoRoom { .. } | ImageError::Store(_) => Self::Transient(with_causes(&error)),
            _ => Self::Failed(with_causes(&error)),
        }
    }
}

impl From<io::Error> for IndexError {
    fn from(error: io::Error) -> Self {
        if local::is_host_fault(&error) {
            Self::Transient(error.to_string())
        } else {
            Self::Failed(error.to_string())
        }
    }
}

impl Images {
    /// Replaces the list of images to index. An image in progress is finished.
    pub fn index(&self, assigned: v1::IndexImages) {
        self.0.to_index.send_replace(assigned);
    }

    /// Indexes the listed images until `token` is cancelled.
    pub async fn keep_indexing(self, token: CancellationToken) {
        let Store::Local(store) = &self.0.store else { return token.cancelled().await };
        let Some(cluster) = self.0.cluster.get() else { return token.cancelled().await };
        let mut indexer = Indexer { images: &self, store, cluster, known: HashMap::new() };
        let mut list = self.0.to_index.subscribe();
        let work = async {
            // A node that lags still lists an image that is finished.
            let mut attempts = Vec::<(v1::ClusterImage, Instant)>::new();
            loop {
                let v1::IndexImages { agent_id, images } = list.borrow_and_update().clone();
                for image in &images {
                    attempts.retain(|(_, time)| time.elapsed() < RETRY_PAUSE);
                    if list.borrow().images.contains(image)
                        && attempts.iter().all(|(tried, _)| tried != image)
                    {
                        Box::pin(indexer.run(&agent_id, image)).await;
                        attempts.push((image.clone(), Instant::now()));
                    }
                }
                let pause = if images.is_empty() { Duration::MAX } else { RETRY_PAUSE };
                // `self` keeps the sender.
                let _ = timeout(pause, list.changed()).await;
            }
        };
        token.run_until_cancelled(work).await;
    }
}

struct Indexer<'a> {
    images: &'a Images,
    store: &'a local::Store,
    cluster: &'a ClusterClient,
    known: HashMap<SourceLayer, v1::LayerIndex>,
}

impl Indexer<'_> {
    async fn run(&mut self, agent_id: &str, image: &v1::ClusterImage) {
        let mut request = v1::FinishIndexingRequest {
            agent_id: agent_id.to_owned(),
            image: Some(image.clone()),
            ..Default::default()
        };
        let too_slow = |_| IndexError::Transient(format!("it took more than {TIME_LIMIT:?}"));
        match timeout(TIME_LIMIT, self.index_image(image)).await.map_err(too_slow).flatten() {
            Ok(layers) => request.layers = layers,
            Err(IndexError::Failed(why)) => request.failure = why,
            Err(IndexError::Transient(why)) => {
                return tracing::warn!(
                    image.namespace,
                    image.digest,
                    why,
                    "cannot index an image; will retry"
                );
            }
        }
        match self.cluster.finish_indexing(&request).await {
            Ok(()) => {
                tracing::info!(image.namespace, image.digest, request.failure, "finished indexing an image")
            }
            Err(status) => {
                tracing::warn!(image.namespace, image.digest, %status, "cannot record an index; will retry")
            }
        }
    }

    async fn index_image(&mut self, image: &v1::ClusterImage) -> Result<Vec<v1::LayerIndex>, IndexError> {
        let name = ImageName::in_cluster(&image.namespace, &image.digest)?;
        let mut indexes = Vec::<v1::LayerIndex>::new();
        for layer in self.layers_of(image).await? {
            if indexes.iter().any(|index| index.layer == layer.digest) {
                continue;
            }
            if let Some(index) = self.known.get(&layer) {
                let kept = self
                    .cluster
                    .keep(&layer.namespace, vec![index.entries.clone(), index.pack.clone()])
                    .await?;
                if kept.contains(&index.entries) && kept.contains(&index.pack) {
                    indexes.push(index.clone());
                    continue;
                }
            }
            let index = self.index_layer(&name, &layer).await?;
            if self.known.len() == MAX_REMEMBERED {
                self.known.clear();
            }
            self.known.insert(layer, index.clone());
            indexes.push(index);
        }
        Ok(indexes)
    }

    /// The layers of all platforms that the cluster has.
    async fn layers_of(&self, image: &v1::ClusterImage) -> Result<Vec<SourceLayer>, IndexError> {
        let source = Source::Cluster(self.cluster, &image.namespace);
        let malformed =
            |error: sandkeeper_image_format::error::FormatError| IndexError::Failed(error.to_string());
        let unavailable = |error: RegistryError| IndexError::Transient(error.to_string());
        let mut layers = Vec::new();
        let mut pending = vec![image.digest.clone()];
        let mut seen = HashSet::new();
        while let Some(digest) = pending.pop() {
            if seen.len() == MAX_DOCUMENTS || !seen.insert(digest.clone()) {
                continue;
            }
            // An index may list platforms that were never uploaded.
            if digest != image.digest
                && self.cluster.keep(&image.namespace, vec![digest.clone()]).await?.is_empty()
            {
                continue;
            }
            let bytes = source.document(Some(&digest)).await.map_err(unavailable)?.bytes;
            match Document::parse(&bytes).map_err(malformed)? {
                Document::Index(index) => {
                    // Attestations have the platform unknown/unknown.
                    let entries = index.manifests().iter();
                    let entries = entries.filter(|entry| {
                        entry.platform().as_ref().is_none_or(|platform| *platform.os() == Os::Linux)
                    });
                    pending.extend(entries.map(|entry| entry.digest().to_string()));
                }
                Document::Manifest(manifest) => {
                    let config = source
                        .document(Some(manifest.config().digest().as_ref()))
                        .await
                        .map_err(unavailable)?;
                    let config =
                        parse_configuration(&config.bytes, manifest.layers().len()).map_err(malformed)?;
                    layers.extend(manifest.layers().iter().zip(config.rootfs().diff_ids()).map(
                        |(blob, diff_id)| SourceLayer {
                            namespace: image.namespace.clone(),
                            digest: blob.digest().to_string(),
                            diff_id: diff_id.clone(),
                            size: blob.size(),
                        },
                    ));
                }
            }
        }
        Ok(layers)
    }

    async fn index_layer(&self, name: &ImageName, layer: &SourceLayer) -> Result<v1::LayerIndex, IndexError> {
        let _reservation = self.images.0.reserve_space(name, layer.size, Urgency::Needed).await?;
        let scratch = self.store.run(local::Store::scratch).await?;
        let [source, entries, pack] = ["layer", "entries", "pack"].map(|name| scratch.path().join(name));
        let work = async {
            let mut file =
                tokio::fs::File::options().read(true).write(true).create_new(true).open(source).await?;
            let mut chunks = self.cluster.download(&layer.namespace, &layer.digest, 0);
            // The diff id verifies it.
            while let Some(chunk) = chunks.try_next().await? {
                file.write_all(&chunk).await?;
            }
            file.flush().await?;
            let mut file = file.into_std().await;
            let store = self.store.clone();
            let SourceLayer { digest, diff_id, .. } = layer.clone();
            let paths = [entries.clone(), pack.clone()];
            let cancelled = CancellationToken::new();
            let _cancel_on_drop = cancelled.clone().drop_guard();
            let built = blocking(move || {
                let [entries, pack] = paths;
                file.rewind()?;
                local::build_index(file, &diff_id, &entries, &pack, &|bytes| {
                    store.check_space_unless(&cancelled, bytes)
                })?;
                io::Result::Ok(v1::LayerIndex {
                    layer: digest,
                    entries: digest_of(&entries)?,
                    pack: digest_of(&pack)?,
                })
            });
            let index = built.await.map_err(|error| match error.into() {
                IndexError::Failed(why) => IndexError::Failed(format!("layer {}: {why}", layer.digest)),
                transient @ IndexError::Transient(_) => transient,
            })?;
            self.cluster
                .publish_index(&layer.namespace, &[(&index.entries, &entries), (&index.pack, &pack)])
                .await?;
            Ok(index)
        };
        let result = work.await;
        blocking(move || drop(scratch)).await;
        result
    }
}

/// Blocks.
fn digest_of(path: &Path) -> io::Result<String> {
    let mut content = Digesting::like("", BufReader::with_capacity(1 << 20, File::open(path)?));
    io::copy(&mut content, &mut io::sink())?;
    Ok(content.finish())
}
