//! Resolves an image's name to its configuration and layers in the store.

use std::sync::Arc;

use containerd_api::types::Descriptor;
use oci_spec::image::{ImageConfiguration, ImageManifest};
use sandkeeper_image_format::configuration::parse_configuration;
use sandkeeper_image_format::error::FormatError;
use sandkeeper_image_format::manifest::platform::{Machine, Search};
use sandkeeper_image_format::manifest::{self, Document};

use super::scope::Scope;
use super::store::{Layer, Store};
use super::{Image, ImageError, ImageName, Inner};

/// The most cached images. Reading one again takes a millisecond.
const MAX_CACHED: usize = 256;

/// An image for this platform. The store has at least its manifest and configuration.
#[derive(Debug)]
pub(super) struct Resolved {
    scope: Scope,
    /// The digest of its index or manifest.
    pub(super) digest: String,
    /// The digest of its configuration.
    pub(super) config_digest: String,
    /// The image's configuration.
    pub(super) config: ImageConfiguration,
    /// Its layers, lowest first.
    pub(super) layers: Vec<Layer>,
}

impl Resolved {
    /// The snapshot of all its layers; empty if it has none.
    pub(super) fn chain_id(&self) -> &str {
        self.layers.last().map_or("", |layer| &layer.chain_id)
    }

    /// The download size of its layers, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.blob.size.unsigned_abs()).sum()
    }

    /// The image as runtimes see it.
    pub(super) fn image(&self, name: &ImageName) -> Arc<Image> {
        Arc::new(Image {
            name: name.clone(),
            digest: self.digest.clone(),
            chain_id: self.chain_id().to_owned(),
            config: self.config.clone(),
        })
    }
}

impl Inner {
    /// Looks up a name in the store. `None`: some of its documents are missing.
    pub(super) async fn resolve(&self, name: &ImageName) -> Result<Option<Arc<Resolved>>, ImageError> {
        if let Some(target) = self.store.target(&name.to_string()).await? {
            return self.read(name, &target.digest).await;
        }
        // The same image may be there under its tag.
        match name.digest() {
            Some(digest) if name.owner().is_none() && self.store.is_named(digest).await? => {
                self.read(name, digest).await
            }
            _ => Ok(None),
        }
    }

    /// Reads an image by the digest of its index or manifest. `None`: part of it is missing.
    pub(super) async fn read(
        &self,
        name: &ImageName,
        digest: &str,
    ) -> Result<Option<Arc<Resolved>>, ImageError> {
        let key = Scope::for_image(name).key(digest);
        if let Some(resolved) = self.resolved.lock().get(&key).cloned() {
            return Ok(Some(resolved));
        }
        let Some(resolved) = Box::pin(self.read_documents(name, digest)).await? else { return Ok(None) };
        let resolved = Arc::new(resolved);
        let mut cache = self.resolved.lock();
        if cache.len() == MAX_CACHED {
            cache.clear();
        }
        cache.insert(key, Arc::clone(&resolved));
        Ok(Some(resolved))
    }

    /// The first manifest for this machine that the store has. An archive often contains one platform of many.
    async fn read_manifest(
        &self,
        name: &ImageName,
        digest: &str,
    ) -> Result<Option<ImageManifest>, ImageError> {
        let unusable = |error: FormatError| error.in_image(name);
        let mut search = Search::new(Machine::this());
        let mut digest = digest.to_owned();
        let mut incomplete = false;
        loop {
            if let Some(bytes) = self.store.for_image(name).document(&digest).await? {
                let found = Document::parse(&bytes).and_then(|document| search.visit(document));
                if let Some(manifest) = found.map_err(unusable)? {
                    return Ok(Some(manifest));
                }
            } else {
                incomplete = true;
            }
            digest = match search.next_digest() {
                Ok(next) => next,
                Err(_) if incomplete => return Ok(None),
                Err(error) => return Err(unusable(error)),
            };
        }
    }

    async fn read_documents(&self, name: &ImageName, digest: &str) -> Result<Option<Resolved>, ImageError> {
        let unusable = |error: FormatError| error.in_image(name);
        let Some(manifest) = self.read_manifest(name, digest).await? else { return Ok(None) };
        let config_digest = manifest.config().digest().to_string();
        let Some(config) = self.store.for_image(name).document(&config_digest).await? else {
            return Ok(None);
        };
        let config = parse_configuration(&config, manifest.layers().len()).map_err(unusable)?;
        let diff_ids = config.rootfs().diff_ids();
        let scope = Scope::for_image(name);
        let layers = manifest.layers().iter().zip(diff_ids).zip(manifest::chain_ids(&config));
        let layers = layers.map(|((blob, diff_id), chain_id)| Layer {
            blob: Descriptor {
                media_type: blob.media_type().to_string(),
                digest: blob.digest().to_string(),
                size: blob.size().cast_signed(),
                ..Descriptor::default()
            },
            diff_id: diff_id.clone(),
            chain_id: self.store.variant(scope.key(&chain_id)),
        });
        let layers = layers.collect();
        Ok(Some(Resolved { scope, digest: digest.to_owned(), config_digest, config, layers }))
    }
}

impl Store {
    /// Whether the blobs of all layers that still need unpacking are present.
    pub(super) async fn has_all(&self, image: &Resolved) -> Result<bool, ImageError> {
        for layer in image.layers.iter().rev() {
            if self.is_unpacked(&layer.chain_id).await? {
                return Ok(true);
            }
            if self.scoped(image.scope.clone()).size(&layer.blob.digest).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a public name points to this digest.
    async fn is_named(&self, digest: &str) -> Result<bool, ImageError> {
        Ok(self
            .records(Some(digest))
            .await?
            .iter()
            .any(|record| ImageName::check_unreserved(&record.name).is_ok()))
    }
}
