//! Keeps an image under a name with its digest, so that it outlives a change of its tag.

use std::collections::HashMap;
use std::sync::Arc;

use crate::store::PULLED;
use crate::{Image, ImageError, Images};

impl Images {
    /// Names `image` by its digest, and returns it under that name. The name can be evicted only if the image was pulled
    /// for a sandbox, because no registry may have an image that an operator installed.
    pub async fn pin(&self, image: &Image) -> Result<Arc<Image>, ImageError> {
        let store = self.0.store.of(&image.name);
        let name = image.name.pinned(&image.digest);
        let text = name.to_string();
        let records = store.records(Some(&image.digest)).await?;
        if !records.iter().any(|record| record.name == text) {
            let Some(target) = records.iter().find_map(|record| record.target.as_ref()) else {
                let why = "the image was removed or replaced during the start".to_owned();
                return Err(ImageError::Interrupted { name: image.name.to_string(), why });
            };
            let mut labels = HashMap::new();
            if records.iter().all(|record| record.labels.contains_key(PULLED[0])) {
                labels.insert(PULLED[0].to_owned(), PULLED[1].to_owned());
            }
            store.name(&text, target, labels).await?;
        }
        Ok(Arc::new(Image { name, ..image.clone() }))
    }
}
