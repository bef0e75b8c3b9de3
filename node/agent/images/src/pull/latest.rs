//! Follows a tag that may have moved in its registry.
//!
//! The tag is resolved for each caller, and the image is then obtained by its digest. Callers therefore share the
//! download, and none gets the result of a pull that began before the tag moved.

use std::sync::Arc;

use crate::pull::final_error;
use crate::store::{evictable_labels, is_evictable};
use crate::{Image, ImageError, ImageName, Images};
use sandkeeper_registry::Registry;

impl Images {
    /// The name with the digest that the first mirror, or else the registry, has for `tag` now.
    pub async fn latest(&self, tag: &ImageName) -> Result<ImageName, ImageError> {
        let config = &self.0.config.registries;
        for mirror in Registry::mirrors(tag, config) {
            if let Ok(digest) = Box::pin(mirror.digest()).await {
                return Ok(tag.pinned(&digest));
            }
        }
        let origin = Registry::origin(tag, config);
        let digest = Box::pin(origin.digest()).await.map_err(|error| final_error(tag, error))?;
        Ok(tag.pinned(&digest))
    }

    /// Obtains the image that `reference` names now. Returns its digest, if a registry has resolved a tag.
    pub async fn ensure_latest(
        &self,
        namespace: &str,
        reference: &str,
    ) -> Result<Option<String>, Arc<ImageError>> {
        ImageName::check_unreserved(reference)?;
        let name = ImageName::parse(reference)?;
        let records = self.0.store.for_image(&name).records(None).await?;
        let text = name.to_string();
        let is_installed = records.iter().any(|record| record.name == text && !is_evictable(&record.labels));
        if is_installed || name.digest().is_some() {
            return self.ensure_for(namespace, reference).await.map(|_| None);
        }
        let latest = self.latest(&name).await?;
        self.ensure_for(namespace, &latest.to_string()).await?;
        Ok(latest.digest().map(str::to_owned))
    }

    /// Points the agent's own `tag` to `image`, unless an operator has installed that name.
    pub async fn move_tag(&self, tag: &ImageName, image: &Image) -> Result<(), ImageError> {
        let store = self.0.store.for_image(tag);
        let name = tag.to_string();
        if store.target(&name).await?.is_some_and(|target| target.digest == image.digest) {
            return Ok(());
        }
        let records = store.records(None).await?;
        let is_installed = records.iter().any(|record| record.name == name && !is_evictable(&record.labels));
        let target = records
            .iter()
            .find_map(|record| record.target.as_ref().filter(|target| target.digest == image.digest));
        if let Some(target) = target.filter(|_| !is_installed) {
            store.set_name(&name, target, evictable_labels()).await?;
        }
        Ok(())
    }
}
