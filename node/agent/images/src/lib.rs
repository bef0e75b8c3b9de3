//! Pulls, imports and unpacks images into containerd or the agent's own store.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the agent's image store, or its images in containerd. It calls registries, and the blob and image services of
//! the control nodes. It starts no sandbox.
//!
//! Runtimes call [`Images::ensure`]. An image that is present is used without contacting its registry. A missing image
//! is pulled once for all callers, and a failure affects only them. Pulls of different images unpack a common layer once.
//!
//! A cluster image that has an index can also be loaded on demand ([`on_demand`]).
//!
//! Architecture invariants:
//! - The store holds all state. It is queried each time, so other programs may add and remove images.
//! - Content is always protected from garbage collection: by a lease until it has a name, and then by the name.
//! - An image never uses the content of another namespace's images ([`scope`]).

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

mod builds;
pub mod cluster_client;
mod disk_space;
mod heartbeat_list;
mod import;
mod on_demand;
mod prefetch;
mod pull;
mod records;
mod resolve;
mod root;
mod scope;
mod slots;
mod store;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use builds::{Base, BuildStore};
use containerd_api::Client;
pub use heartbeat_list::ImageList;
use jiff::SignedDuration;
use oci_spec::image::ImageConfiguration;
pub use on_demand::{Fallback, ImageLoading};
use parking_lot::Mutex;
pub use records::ListedImage;
pub use root::RootImages;
use sandkeeper_agent_base::metrics::{Outcome, Timer};
use sandkeeper_agent_base::userns::IdMap;
pub use sandkeeper_image_format::archive::{SavedBlob, SavedImages};
pub use sandkeeper_image_format::configuration::parse_configuration;
pub use sandkeeper_image_format::credentials::{docker_login, stored_login};
pub use sandkeeper_image_format::error::{ContainerdFault, FormatError, ImageError};
pub use sandkeeper_image_format::manifest::{digest, digest_of};
pub use sandkeeper_image_format::name::ImageName;
pub use sandkeeper_image_format::progress::{Progress, Stage};
use sandkeeper_proto::v1;
pub use sandkeeper_registry::{InvalidMirror, Mirror, RegistryConfig};
use sandkeeper_volumes::Reserve;
pub use store::containerd::{UNPACK, containers, prepare_snapshot, writable_layer};
pub use store::local::{Layers, is_placeholder, unpack_into, unpack_nested};
use tokio::sync::watch;
use tracing::Instrument;

use self::disk_space::{DiskSpace, Urgency};
use self::pull::{Downloaded, Pull, Request, SingleFlight, Source};
use self::resolve::Resolved;
pub use self::slots::Slots;
use self::store::{Leased, Store, UnpackError, containerd, evictable_labels, local};
use crate::cluster_client::ClusterClient;
use sandkeeper_registry::Registry;

/// The namespace of containerd in which all of Sandkeeper's images and containers are.
pub const NAMESPACE: &str = "sandkeeper";
/// The agent's own store, in its data directory.
pub const DIRECTORY: &str = "images";
/// containerd's default socket.
pub const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";
/// The default snapshotter.
pub const DEFAULT_SNAPSHOTTER: &str = "overlayfs";
/// The default timeout of a pull for a sandbox.
pub const DEFAULT_PULL_DEADLINE: Duration = Duration::from_secs(15 * 60);

/// The most concurrent downloads of one namespace from one registry. All namespaces together get twice as many.
const DOWNLOADS_PER_NAMESPACE: usize = 8;
/// The most concurrent unpacks of one namespace. All namespaces together get twice as many. Unpacks compete with
/// sandboxes for disk and CPU.
const UNPACKS_PER_NAMESPACE: usize = 2;
/// Stands for the namespace of work that no sandbox has asked for.
const NO_NAMESPACE: &str = "";
/// How long the data of an interrupted pull is kept for the next attempt.
const KEPT_FOR: SignedDuration = SignedDuration::from_hours(1);
/// The lease time of a pull without a deadline.
const LONGEST_PULL: Duration = Duration::from_secs(24 * 60 * 60);
/// How often a pull logs its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Settings of [`Images`].
#[derive(Clone, Debug)]
pub struct ImagesConfig {
    /// The containerd snapshotter for root file systems.
    pub snapshotter: String,
    /// Access to registries.
    pub registries: RegistryConfig,
    /// The pull timeout. `None`: unlimited while it makes progress.
    pub pull_deadline: Option<Duration>,
    /// How containers of the runtime `oci` get cluster images.
    pub loading: ImageLoading,
}

impl Default for ImagesConfig {
    fn default() -> Self {
        Self {
            snapshotter: DEFAULT_SNAPSHOTTER.to_owned(),
            registries: RegistryConfig::default(),
            pull_deadline: Some(DEFAULT_PULL_DEADLINE),
            loading: ImageLoading::default(),
        }
    }
}

/// An image that is ready to be run.
#[derive(Clone, Debug)]
pub struct Image {
    /// Its full name.
    pub name: ImageName,
    /// The digest of its index or manifest.
    pub digest: String,
    /// The snapshot of all its layers: the parent of a container's. Empty for an image without layers.
    pub chain_id: String,
    /// The image's configuration.
    pub config: ImageConfiguration,
}

impl Image {
    /// The image without files or settings.
    pub fn scratch() -> Self {
        let name = ImageName::parse("scratch").expect("the name is valid");
        Self { name, digest: String::new(), chain_id: String::new(), config: ImageConfiguration::default() }
    }
}

/// The images of one store. Clones share their state.
#[derive(Clone, Debug)]
pub struct Images(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Store,
    config: ImagesConfig,
    single_flight: SingleFlight,
    downloads: Slots,
    disk_space: DiskSpace,
    reserve: Reserve,
    unpacking: Slots,
    /// Lets one pull at a time unpack a layer. It is taken after a slot of `unpacking`.
    layer_locks: Slots,
    /// The names of the images that commits have replaced.
    superseded: tokio::sync::Mutex<HashSet<String>>,
    /// Resolved images by scope and digest. A digest's content never changes, so entries stay valid.
    resolved: Mutex<HashMap<String, Arc<Resolved>>>,
    list: watch::Sender<Arc<ImageList>>,
    /// Set if the agent runs virtual machines.
    root_images: OnceLock<root::cache::Cache>,
    /// Set if the agent builds images.
    build_cache: OnceLock<Arc<sandkeeper_builder::Cache>>,
    /// Set while the agent runs.
    cluster: OnceLock<ClusterClient>,
    prefetch: watch::Sender<Vec<v1::ClusterImage>>,
    /// Set while the agent can load images on demand.
    on_demand: OnceLock<on_demand::OnDemand>,
    to_index: watch::Sender<v1::IndexImages>,
}

impl Images {
    /// The images in the containerd namespace of `client`.
    pub fn new(client: Client, config: ImagesConfig) -> Self {
        Self::of_agent(client, config, IdMap::Identity, Reserve::default())
    }

    /// Like [`Self::new`], for containers whose ids are mapped by `ids`. Images leave `reserve` free.
    pub fn of_agent(client: Client, config: ImagesConfig, ids: IdMap, reserve: Reserve) -> Self {
        let store = containerd::Store {
            client,
            snapshotter: config.snapshotter.clone(),
            ids,
            scope: scope::Scope::default(),
            lease: None,
        };
        Self::of_store(Store::Containerd(store), config, reserve)
    }

    /// The images in the store of the agent with this data directory, which must be an absolute path. Without root,
    /// changing them needs [`sandkeeper_agent_shim::rootless::enter_for_images`].
    pub fn in_data_dir(data_dir: &Path, config: ImagesConfig) -> Self {
        Self::local(data_dir, config, IdMap::new(false), Reserve::default())
    }

    /// Like [`Self::in_data_dir`], with the arguments of [`Self::of_agent`].
    pub fn local(data_dir: &Path, config: ImagesConfig, ids: IdMap, reserve: Reserve) -> Self {
        Self::of_store(
            Store::Local(local::Store::new(&data_dir.join(DIRECTORY), ids, reserve)),
            config,
            reserve,
        )
    }

    /// Sets the source of cluster images.
    pub fn connect(&self, cluster: ClusterClient) {
        self.0.cluster.get_or_init(|| cluster);
    }

    /// Locks the unpacked layers of an image. `None`: containerd has them.
    pub async fn layers(&self, image: &Image) -> Result<Option<Layers>, ImageError> {
        let Store::Local(store) = &self.0.store else { return Ok(None) };
        let chain_id = image.chain_id.clone();
        store.run(move |store| store.layers(&chain_id).map(Some)).await
    }

    /// Creates the agent's own store if it is missing, and removes unused content from it.
    pub async fn sweep(&self) -> Result<(), ImageError> {
        let Store::Local(store) = &self.0.store else { return Ok(()) };
        store
            .run(|store| store.create().and_then(|()| store.collect()).and_then(|()| store.sync_contents()))
            .await
    }

    fn of_store(store: Store, config: ImagesConfig, reserve: Reserve) -> Self {
        Self(Arc::new(Inner {
            store,
            config,
            single_flight: SingleFlight::default(),
            downloads: Slots::new(2 * DOWNLOADS_PER_NAMESPACE, DOWNLOADS_PER_NAMESPACE),
            disk_space: DiskSpace::default(),
            reserve,
            unpacking: Slots::new(2 * UNPACKS_PER_NAMESPACE, UNPACKS_PER_NAMESPACE),
            layer_locks: Slots::new(1, 1),
            superseded: tokio::sync::Mutex::default(),
            resolved: Mutex::default(),
            list: watch::Sender::default(),
            root_images: OnceLock::new(),
            build_cache: OnceLock::new(),
            cluster: OnceLock::new(),
            prefetch: watch::Sender::default(),
            on_demand: OnceLock::new(),
            to_index: watch::Sender::default(),
        }))
    }

    /// The images of the containerd that listens on `socket`, in the namespace [`NAMESPACE`].
    ///
    /// # Errors
    /// If the path is not a valid socket address. It does not connect until the first call.
    pub fn at(socket: &Path, config: ImagesConfig) -> Result<Self, containerd_api::ScopeError> {
        Ok(Self::new(Client::new(socket, NAMESPACE)?, config))
    }

    /// The unpacked image, pulled if it is missing. Callers share one pull, which stops when the last one leaves.
    ///
    /// # Errors
    /// Why it is unavailable, and what to do about it.
    pub async fn ensure(&self, reference: &str) -> Result<Arc<Image>, Arc<ImageError>> {
        self.ensure_for(NO_NAMESPACE, reference).await
    }

    /// Like [`Self::ensure`], for a sandbox. A pull uses the slots of the namespace that starts it.
    pub async fn ensure_for(&self, namespace: &str, reference: &str) -> Result<Arc<Image>, Arc<ImageError>> {
        let name = ImageName::parse(reference)?;
        let obtain = || self.obtain_once(namespace, &name, Urgency::Needed);
        let image = match obtain().await {
            // The shared pull may have been a prefetch, which evicts nothing.
            Err(error) if name.owner().is_some() && matches!(*error, ImageError::NoRoom { .. }) => {
                obtain().await?
            }
            obtained => obtained?,
        };
        self.0.disk_space.note_use(&image);
        Ok(image)
    }

    /// Returns the image if it is ready, or else starts or joins its pull.
    async fn obtain_once(
        &self,
        namespace: &str,
        name: &ImageName,
        urgency: Urgency,
    ) -> Result<Arc<Image>, Arc<ImageError>> {
        if let Some(image) = self.0.find_unpacked(name).await? {
            return Ok(image);
        }
        let inner = Arc::clone(&self.0);
        let wanted = name.clone();
        let namespace = namespace.to_owned();
        let obtain = |progress| async move {
            let timer = Timer::pull_of_image();
            let request = Request {
                namespace: &namespace,
                name: &wanted,
                progress: &progress,
                urgency,
                registry: None,
            };
            let obtained = Box::pin(inner.obtain(request)).await;
            timer.finish(if obtained.is_ok() { Outcome::Ok } else { Outcome::Failed });
            obtained
        };
        self.0.single_flight.run(name.clone(), obtain).await
    }

    /// The pull progress of this image, for users. `None`: it is not being pulled.
    pub fn waits_for(&self, reference: &str) -> Option<String> {
        let name = ImageName::parse(reference).ok()?;
        let Some(stage) = self.0.single_flight.stage(&name) else {
            let is_preparing = self.0.on_demand.get()?.is_preparing(&name);
            return is_preparing.then(|| format!("image {name}: loading its index"));
        };
        Some(format!("image {name}: {stage}"))
    }

    /// Pulls and unpacks the image, even if it is already present.
    pub async fn pull(&self, reference: &str, progress: &Progress) -> Result<Arc<Image>, ImageError> {
        let name = ImageName::parse(reference)?;
        let request = Request {
            namespace: NO_NAMESPACE,
            name: &name,
            progress,
            urgency: Urgency::Needed,
            registry: None,
        };
        Box::pin(self.0.pull(request, HashMap::new())).await
    }
}

impl Inner {
    /// The image, if it is present and unpacked.
    async fn find_unpacked(&self, name: &ImageName) -> Result<Option<Arc<Image>>, ImageError> {
        let Some(resolved) = self.resolve(name).await? else { return Ok(None) };
        let chain_id = resolved.chain_id();
        let ready = chain_id.is_empty() || self.store.is_unpacked(chain_id).await?;
        Ok(ready.then(|| resolved.image(name)))
    }

    async fn obtain(&self, request: Request<'_>) -> Result<Arc<Image>, ImageError> {
        let Request { namespace, name, progress, .. } = request;
        let work = async {
            match self.resolve(name).await? {
                Some(resolved) if self.store.has_all(&resolved).await? => {
                    let Leased { store, lease } = self.store.for_image(name).leased(KEPT_FOR).await?;
                    self.unpack(&store, namespace, name, &resolved, progress).await?;
                    lease.end().await;
                    Ok(resolved.image(name))
                }
                _ => self.pull(request, evictable_labels()).await,
            }
        };
        let limited = async {
            match self.config.pull_deadline {
                None => work.await,
                Some(deadline) => tokio::time::timeout(deadline, work)
                    .await
                    .unwrap_or_else(|_| Err(ImageError::Deadline { name: name.to_string(), deadline })),
            }
        };
        tokio::select! {
            result = limited => result,
            never = report(name, progress) => match never {},
        }
    }

    /// Pulls the image, and sets these labels on its name.
    async fn pull(
        &self,
        request: Request<'_>,
        labels: HashMap<String, String>,
    ) -> Result<Arc<Image>, ImageError> {
        let Request { namespace, name, progress, .. } = request;
        // If this is interrupted, the lease keeps the downloaded data for the next attempt.
        let Leased { store, lease } =
            self.store.for_image(name).leased(lease_time(self.config.pull_deadline)).await?;
        let pulled = self.download(&store, request).await;
        if let Err(error @ ImageError::NoRoom { .. }) = pulled {
            // Nothing was downloaded, and the lease would block the eviction of other images.
            lease.end().await;
            return Err(error);
        }
        let Downloaded { target, reservation: _reservation } = pulled?;
        let resolved = self.read(name, &target.digest).await?.ok_or_else(|| ImageError::Interrupted {
            name: name.to_string(),
            why: "the downloaded content was removed from the store before it was unpacked".to_owned(),
        })?;
        let unpacked = self.unpack(&store, namespace, name, &resolved, progress).await;
        if matches!(unpacked, Err(ImageError::Unusable { .. } | ImageError::Store(_))) {
            // The layers of an image that is invalid or too large must not keep the disk full.
            lease.end().await;
            return unpacked.map(|()| resolved.image(name));
        }
        unpacked?;
        store.set_name(&name.to_string(), &target, labels).await?;
        lease.end().await;
        Ok(resolved.image(name))
    }

    /// Downloads the image from the cluster, or from the first mirror that can provide it, or else from its registry.
    async fn download(&self, store: &Store, request: Request<'_>) -> Result<Downloaded, ImageError> {
        let Request { namespace, name, progress, urgency, registry } = request;
        let mirrors = Registry::mirrors(name, &self.config.registries);
        let origin = Registry::origin(name, &self.config.registries);
        let from = |source| async move {
            let pull = Pull { images: self, store, name, source, progress, namespace, urgency };
            pull.run().instrument(tracing::warn_span!("pull", image = %name)).await
        };
        if let Some(owner) = name.owner() {
            // A namespace's image never comes from a mirror, or with the agent's login.
            let cluster = self.cluster.get().map(|cluster| Source::Cluster(cluster, owner));
            let source = registry.map(Source::Registry).or(cluster).ok_or_else(|| ImageError::Refused {
                name: name.to_string(),
                why: "only a running agent can fetch a cluster image".to_owned(),
            })?;
            return from(source).await;
        }
        // Only a failure of the source leads to the next one. A full disk, for example, would fail them all.
        let mut failures = Vec::new();
        for mirror in &mirrors {
            let host = mirror.host();
            let mut pulled = from(Source::Registry(mirror)).await;
            let Some(why) = pulled.as_mut().err().and_then(ImageError::source_failure) else { return pulled };
            tracing::warn!(image = %name, mirror = host, why = %why, "cannot pull from a mirror; trying the next source");
            failures.push(format!(" (mirror {host} also failed: {why})"));
        }
        let mut pulled = from(Source::Registry(&origin)).await;
        if let Some(why) = pulled.as_mut().err().and_then(ImageError::source_failure) {
            why.extend(failures);
        }
        pulled
    }

    async fn unpack(
        &self,
        store: &Store,
        namespace: &str,
        name: &ImageName,
        resolved: &Resolved,
        progress: &Progress,
    ) -> Result<(), ImageError> {
        let _slot = self.unpacking.take(&self.config.snapshotter, namespace).await;
        let unpacked =
            store.unpack(&resolved.config_digest, &resolved.layers, &self.layer_locks, progress).await;
        unpacked.map_err(|error| match error {
            UnpackError::Store(error) => error,
            UnpackError::Corrupt(why) => ImageError::Unusable { name: name.to_string(), why },
        })
    }
}

/// The duration of a pull's lease.
fn lease_time(deadline: Option<Duration>) -> SignedDuration {
    let longest = SignedDuration::try_from(deadline.unwrap_or(LONGEST_PULL)).unwrap_or(SignedDuration::MAX);
    longest.saturating_add(KEPT_FOR)
}

/// Logs the progress until it is dropped.
async fn report(name: &ImageName, progress: &Progress) -> ! {
    let stage = progress.subscribe();
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        tracing::info!(image = %name, "pulling image: {}", *stage.borrow());
    }
}
