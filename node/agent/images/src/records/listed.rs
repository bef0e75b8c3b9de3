//! Lists and removes images.

use crate::store::updated;
use crate::{ImageError, ImageName, Images};

/// A named image.
#[derive(Clone, Debug)]
pub struct ListedImage {
    /// Its full name.
    pub name: String,
    /// The digest of its index or manifest.
    pub digest: String,
    /// The download size of its layers for this platform, in bytes. Unpacked files are extra.
    pub bytes: u64,
    /// It can be run without a registry.
    pub complete: bool,
    /// When the name last changed its target, in Unix nanoseconds.
    pub updated: i64,
}

impl Images {
    /// All images, by name.
    pub async fn all(&self) -> Result<Vec<ListedImage>, ImageError> {
        let mut listed = Vec::new();
        for record in self.0.store.records(None).await? {
            let Ok(name) = ImageName::parse(&record.name) else { continue };
            let updated = updated(&record);
            let digest = record.target.unwrap_or_default().digest;
            // Any error counts as incomplete. `pull` reports the details.
            let resolved = self.0.read(&name, &digest).await.ok().flatten();
            let (bytes, complete) = match resolved {
                Some(resolved) => (resolved.bytes(), self.0.store.has_all(&resolved).await?),
                None => (0, false),
            };
            listed.push(ListedImage { name: record.name, digest, bytes, complete, updated });
        }
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listed)
    }

    /// Removes an image and its unshared content. Running sandboxes are unaffected. Returns the removed name, or `None`
    /// if there was no such image.
    pub async fn remove(&self, reference: &str) -> Result<Option<ImageName>, ImageError> {
        let name = ImageName::parse(reference)?;
        Ok(self.0.store.remove_name(&name.to_string()).await?.then_some(name))
    }
}
