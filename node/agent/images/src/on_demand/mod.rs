//! Starts cluster images before they are downloaded (`docs/develop/decisions/099-images-on-demand.md`).
//!
//! | module | job |
//! | --- | --- |
//! | [`indexer`] | Makes the indexes of the images that are assigned to this agent |
//! | [`prepare`] | Turns an image's index into layers of placeholders |
//! | [`loader`] | Downloads the contents of one image for one namespace |
//! | [`readers`] | Serves the shims, which ask for what their containers open |
//!
//! Architecture invariant: any failure before a start only makes the caller unpack the image whole.

mod batches;
mod fallback;
mod indexer;
mod loader;
mod prepare;
mod readers;
mod shared;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::container::{self, on_demand::check_fuse};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

pub use self::fallback::Fallback;
use self::loader::Loaders;
use self::prepare::Preparations;
use self::readers::Readers;
use self::shared::Shared;
use crate::store::Store;
use crate::store::local::is_on_demand;
use crate::{Image, ImageError, ImageName, Images};

/// The agent's socket for shims, in its data directory.
const SOCKET: &str = "contents.sock";

/// How containers get a cluster image that has an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImageLoading {
    /// As [`Self::OnDemand`], and the rest is fetched while a container runs and waits for nothing.
    #[default]
    Background,
    /// A container starts at once, and each file is fetched when it is first opened.
    OnDemand,
    /// The image is unpacked first. The agent indexes no images either.
    Whole,
}

/// What an agent has while it serves shims.
pub(crate) struct OnDemand {
    shared: Arc<Shared>,
    loaders: Arc<Loaders>,
    socket: PathBuf,
    readers: Arc<Readers>,
    preparations: Preparations,
    /// Whether this host can do it, once that was tried.
    support: OnceCell<Result<(), Fallback>>,
}

impl std::fmt::Debug for OnDemand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OnDemand").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl OnDemand {
    pub(crate) fn is_preparing(&self, name: &ImageName) -> bool {
        self.preparations.is_running(name)
    }

    async fn check_host(&self) -> Result<(), Fallback> {
        let store = self.shared.store.clone();
        let check = move || {
            check_fuse().map_err(|error| format!("its agent cannot use FUSE ({error})"))?;
            match store.check_placeholders() {
                // A later start may have more space.
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                    Err(error.to_string().into())
                }
                checked => Ok(checked.map_err(|error| {
                    tracing::info!(%error, "this host cannot load images on demand");
                    "its agent's kernel lacks overlayfs's data-only layers, which came with Linux 6.5".into()
                })),
            }
        };
        self.support.get_or_try_init::<Fallback, _, _>(|| blocking(check)).await?.clone()
    }
}

impl Images {
    /// Serves the shims of containers until `stop`, also those that an earlier agent has started with another setting. Call
    /// it after [`Self::connect`]. After a failure, images are unpacked whole.
    pub async fn load_on_demand(&self, data_dir: &Path, stop: CancellationToken) {
        let Store::Local(store) = &self.0.store else { return };
        let Some(cluster) = self.0.cluster.get() else { return };
        if matches!(store.ids, IdMap::Rootless(_)) {
            return;
        }
        let socket = data_dir.join(SOCKET);
        let listener = match readers::listen(socket.clone()).await {
            Ok(listener) => listener,
            Err(error) => {
                return tracing::error!(%error, socket = %socket.display(), "cannot load images on demand");
            }
        };
        let fetches_rest = self.0.config.loading != ImageLoading::OnDemand;
        let shared = Arc::new(Shared::new(self, store.clone(), cluster.clone(), fetches_rest, stop));
        let readers = Arc::new(Readers::default());
        let loaders = Arc::new(Loaders::new(Arc::clone(&shared)));
        shared.spawn(Arc::clone(&readers).serve(listener, Arc::clone(&loaders)));
        let preparations = Preparations::default();
        self.0.on_demand.get_or_init(|| OnDemand {
            shared,
            loaders,
            socket,
            readers,
            preparations,
            support: OnceCell::new(),
        });
    }

    /// A cluster image as layers of placeholders, for a sandbox of `namespace`. Mounting it needs [`Self::contents_of`].
    pub async fn ensure_on_demand(&self, namespace: &str, reference: &str) -> Result<Arc<Image>, Fallback> {
        let name = ImageName::parse(reference).map_err(|error| error.to_string())?;
        if self.0.config.loading == ImageLoading::Whole {
            return Err("its agent has the setting `image_loading = \"whole\"`".into());
        }
        let on_demand =
            self.0.on_demand.get().ok_or("its agent does not run as root, or has logged another reason")?;
        on_demand.check_host().await?;
        if matches!(self.0.find_unpacked(&name).await, Ok(Some(_))) {
            return Err("its agent had all of it already".into());
        }
        let image =
            Box::pin(on_demand.preparations.obtain(self, &on_demand.loaders, namespace, &name)).await?;
        self.0.disk_space.note_use(&image);
        Ok(image)
    }

    /// Where a container of `namespace` finds the contents of an image. `None`: the image is unpacked whole.
    pub async fn contents_of(
        &self,
        namespace: &str,
        image: &Image,
    ) -> Result<Option<container::OnDemand>, ImageError> {
        let Some(on_demand) = self.0.on_demand.get().filter(|_| is_on_demand(&image.chain_id)) else {
            return Ok(None);
        };
        let store = &on_demand.shared.store;
        let top = store.layer_path(&image.chain_id);
        let namespace = namespace.to_owned();
        let socket = on_demand.socket.clone();
        store
            .run(move |store| {
                let contents = store.contents(&namespace)?;
                let socket = (!contents.is_complete(&top)).then_some(socket);
                Ok(Some(container::OnDemand { contents: contents.directories(), socket }))
            })
            .await
    }

    /// The progress of the image of a running container, whose uppermost layer is at `top`.
    pub async fn stats(&self, sandbox_id: &str, namespace: &str, top: PathBuf) -> v1::ImageStats {
        let Some(on_demand) = self.0.on_demand.get() else { return v1::ImageStats::default() };
        if let Some(stats) = on_demand.readers.stats(sandbox_id).await {
            return stats;
        }
        // Its shim has no connection: it needs none, or has not found this agent yet.
        let namespace = namespace.to_owned();
        let shared = Arc::clone(&on_demand.shared);
        let size = blocking(move || {
            let is_complete = shared.store.contents(&namespace).ok()?.is_complete(&top);
            let tables = is_complete.then(|| shared.tables_of(&top).ok())??;
            Some(tables.iter().flat_map(|table| &table.contents).map(|content| content.size).sum())
        });
        let total_bytes = size.await.unwrap_or(0);
        v1::ImageStats { present_bytes: total_bytes, total_bytes, ..v1::ImageStats::default() }
    }
}
