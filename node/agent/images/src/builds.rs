//! What a build needs from the image store: base images, unpacking, and disk space.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_builder::exact::Content;
use sandkeeper_builder::{BaseImage, Cache, Descriptor, Log};
use sandkeeper_image_format::credentials::LOGIN_ADVICE;
use sandkeeper_proto::v1;
use sandkeeper_volumes::disk_space::Level;

use super::disk_space::Urgency;
use super::pull::{Request, final_error};
use super::scope::Scope;
use super::store::{Store, is_evictable, local};
use super::{Image, ImageError, ImageName, Images, Layers, Progress, REPORT_INTERVAL};
use crate::cluster_client::ClusterClient;
use sandkeeper_registry::Registry;

/// The agent's own store, and the cluster behind it.
#[derive(Debug)]
pub struct BuildStore {
    images: Images,
    store: local::Store,
    pub cluster: ClusterClient,
}

/// A base image, which is not evicted until this is dropped.
#[derive(Debug)]
pub struct Base {
    pub name: ImageName,
    pub image: BaseImage,
    /// The file of each layer's blob.
    pub blobs: Vec<PathBuf>,
    _layers: Layers,
}

impl Images {
    /// Lets a pull that lacks disk space empty the build cache.
    pub fn share_disk_with(&self, cache: &Arc<Cache>) {
        self.0.build_cache.get_or_init(|| Arc::clone(cache));
    }

    /// `None`: containerd has the images, or the agent is not running.
    pub fn for_builds(&self) -> Option<BuildStore> {
        let Store::Local(store) = &self.0.store else { return None };
        Some(BuildStore {
            images: self.clone(),
            store: store.clone(),
            cluster: self.0.cluster.get()?.clone(),
        })
    }
}

/// Describes an error to the caller of a build, who can send a login.
fn message(error: &ImageError) -> String {
    with_causes(error).replace(LOGIN_ADVICE, "or `podman login` before the build, or check the name")
}

impl BuildStore {
    /// Obtains the cluster image `reference`, or else pulls it from its registry. The error is for users.
    pub async fn base(
        &self,
        namespace: &str,
        reference: &str,
        task: &v1::BuildTask,
        log: &Log,
    ) -> io::Result<Base> {
        let for_user = |error: ImageError| io::Error::other(message(&error));
        let always_pulls = task.recipe.iter().flat_map(|recipe| &recipe.options).any(|options| options.pull);
        ImageName::check_unreserved(reference).map_err(for_user)?;
        let found = self.cluster.image(namespace, reference).await;
        let found = found.map_err(|status| {
            io::Error::other(format!("cannot look up image {reference}: {}", status.message()))
        })?;
        if always_pulls && found.is_some() {
            log.note(&format!("{reference} is a cluster image, so it is not pulled from a registry"));
        }
        let (name, registry) = if let Some(image) = found {
            (ImageName::in_cluster(&image.namespace, &image.digest).map_err(for_user)?, None)
        } else {
            let name = ImageName::parse(reference).map_err(for_user)?;
            self.locate(namespace, name, task, log).await.map_err(io::Error::other)?
        };
        // To follow a tag that has moved, the image is obtained by its digest, and then given the tag.
        let (name, tag) = if always_pulls && name.digest().is_none() {
            (self.images.latest(&name).await.map_err(for_user)?, Some(name))
        } else {
            (name, None)
        };
        let progress = &Progress::default();
        let urgency = Urgency::Needed;
        let obtained = async {
            let request = Request { namespace, name: &name, progress, urgency, registry: registry.as_ref() };
            if task.recipe.as_ref().is_some_and(|recipe| recipe.no_cache_from_line == 1)
                && let Err(error) = self.refresh(request).await
            {
                log.note(&format!("using the agent's copy of {reference}: {error}"));
            }
            let image = match &registry {
                Some(_) => Box::pin(self.images.0.obtain(request)).await?,
                None => self.images.ensure_for(namespace, &name.to_string()).await?,
            };
            if let Some(tag) = &tag {
                self.images.move_tag(tag, &image).await?;
            }
            Ok::<_, Arc<ImageError>>(self.open(&image).await?)
        };
        let mut obtained = std::pin::pin!(obtained);
        let mut logged_stage = None;
        loop {
            if let Ok(base) = tokio::time::timeout(REPORT_INTERVAL, &mut obtained).await {
                // The user knows the image by `reference`, not by its name in the store.
                return base.map_err(|error| {
                    io::Error::other(message(&error).replace(&name.to_string(), reference))
                });
            }
            let stage =
                self.images.0.single_flight.stage(&name).unwrap_or_else(|| *progress.subscribe().borrow());
            if logged_stage != Some(stage) {
                logged_stage = Some(stage);
                log.note(&format!("pulling image {reference}: {stage}"));
            }
        }
    }

    /// The name of a registry's image in the store. With a login, that is a name of the namespace, and the registry must
    /// accept the login for every build.
    async fn locate(
        &self,
        namespace: &str,
        name: ImageName,
        task: &v1::BuildTask,
        log: &Log,
    ) -> Result<(ImageName, Option<Registry>), String> {
        let config = &self.images.0.config.registries;
        let registry = task
            .secrets
            .as_ref()
            .and_then(|secrets| Registry::with_login(&name, config, &secrets.registries));
        let Some(registry) = registry else { return Ok((name, None)) };
        let resolved = registry.digest().await.map_err(|error| final_error(&name, error));
        match resolved.and_then(|digest| ImageName::in_cluster(namespace, &digest)) {
            Ok(private) => Ok((private, Some(registry))),
            // The agent may have the image or a mirror, which every sandbox can use.
            Err(error @ ImageError::Interrupted { .. }) => {
                log.note(&format!("continuing without the registry login: {error}"));
                Ok((name, None))
            }
            Err(error @ ImageError::NoAccess { .. }) => {
                Err(format!("{error} (to build without your login, pass --no-registry-login)"))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Pulls a tag that the agent has again, unless an operator has installed it.
    async fn refresh(&self, request: Request<'_>) -> Result<(), ImageError> {
        if request.name.digest().is_some() {
            return Ok(());
        }
        let inner = &self.images.0;
        let name = request.name.to_string();
        let record = inner.store.records(None).await?.into_iter().find(|record| record.name == name);
        if let Some(record) = record.filter(|record| is_evictable(&record.labels)) {
            Box::pin(inner.pull(request, record.labels)).await?;
        }
        Ok(())
    }

    /// An image that the store has.
    pub async fn open(&self, image: &Image) -> Result<Base, ImageError> {
        let resolved = self.images.0.read(&image.name, &image.digest).await?;
        let name = image.name.clone();
        let open = move |store: &local::Store| {
            let removed = || io::Error::other("the image was removed meanwhile");
            let resolved = resolved.ok_or_else(removed)?;
            let unpacked = store.layers(resolved.chain_id())?;
            let config = store.document(&resolved.config_digest)?.ok_or_else(removed)?;
            let layers = resolved.layers.iter().map(|layer| Descriptor {
                media_type: layer.blob.media_type.clone(),
                digest: layer.blob.digest.clone(),
                size: layer.blob.size.unsigned_abs(),
            });
            let image = BaseImage { config, layers: layers.collect(), lower: unpacked.lower.clone() };
            let blobs = image.layers.iter().map(|layer| store.blob_path(&layer.digest)).collect();
            Ok(Base { name, image, blobs, _layers: unpacked })
        };
        self.store.scoped(Scope::for_image(&image.name)).run(open).await
    }

    /// The root file system of an image without files. Blocks.
    pub fn empty_layers(&self) -> io::Result<Layers> {
        self.store.layers("")
    }

    /// Evicts unused images if the disk is short of space.
    pub async fn make_space(&self) {
        // If that is not enough, the build fails when it writes.
        drop(self.images.0.reserve_space(&Image::scratch().name, 0, Urgency::Needed).await);
    }

    /// Fails unless the disk can take `bytes` more. Blocks.
    pub fn check_space(&self, bytes: u64) -> io::Result<()> {
        self.store.check_space(bytes)
    }

    /// Like [`Self::check_space`], at [`Level::Copies`]. Blocks.
    pub fn check_space_for_copy(&self, bytes: u64) -> io::Result<()> {
        self.store.check_level(Level::Copies, bytes)
    }

    /// Fails if the disk is below `level`. Blocks.
    pub fn check_level(&self, level: Level) -> io::Result<()> {
        self.store.check_level(level, 0)
    }

    /// See [`sandkeeper_builder::Host::unpack`]. `check` is asked before more bytes are written. Blocks.
    pub fn unpack(
        &self,
        tar: &mut dyn Read,
        root: &File,
        max_bytes: u64,
        check: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<u64> {
        let limits = local::Limits { bytes: max_bytes, content: Content::Files, check };
        local::apply(tar, root, self.store.ids, &limits).map_err(io::Error::from)
    }
}
