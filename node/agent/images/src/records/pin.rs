//! Keeps an image under a name with its digest, so that it outlives a change of its tag.

use std::collections::HashMap;
use std::sync::Arc;

use crate::store::{evictable_labels, is_evictable};
use crate::{Image, ImageError, Images};

impl Images {
    /// Names `image` by its digest, and returns it under that name. The name can be evicted only if the image was pulled
    /// for a sandbox, because no registry may have an image that an operator installed.
    pub async fn pin(&self, image: &Image) -> Result<Arc<Image>, ImageError> {
        let store = self.0.store.for_image(&image.name);
        let name = image.name.pinned(&image.digest);
        let text = name.to_string();
        let records = store.records(Some(&image.digest)).await?;
        if !records.iter().any(|record| record.name == text) {
            let Some(target) = records.iter().find_map(|record| record.target.as_ref()) else {
                let why = "the image was removed or replaced during the start".to_owned();
                return Err(ImageError::Interrupted { name: image.name.to_string(), why });
            };
            let was_pulled = records.iter().all(|record| is_evictable(&record.labels));
            let labels = if was_pulled { evictable_labels() } else { HashMap::new() };
            store.set_name(&text, target, labels).await?;
        }
        Ok(Arc::new(Image { name, ..image.clone() }))
    }
}
