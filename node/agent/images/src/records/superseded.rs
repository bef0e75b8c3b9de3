//! Removes the images of commits that later commits have replaced. A sandbox that keeps its files leaves one at each stop.
//!
//! The list is only in memory. What a restart forgets is evicted like any unused image.

use crate::store::is_evictable;
use crate::{ImageError, ImageName, Images};

/// The most images that wait for their last container to end.
const MAX_WAITING: usize = 4_096;

impl Images {
    /// Notes that a commit has replaced `image`, and removes the replaced images that no container uses any more. The
    /// cluster still has those that anything refers to.
    pub async fn supersede(&self, image: &ImageName) -> Result<(), ImageError> {
        let store = &self.0.store;
        let mut waiting = self.0.superseded.lock().await;
        if image.owner().is_some() && waiting.len() < MAX_WAITING {
            waiting.insert(image.to_string());
        }
        let mut records = store.records(None).await?;
        records.retain(|record| is_evictable(&record.labels) && waiting.contains(&record.name));
        *waiting = records.iter().map(|record| record.name.clone()).collect();
        let in_use = store.in_use().await?;
        for record in records {
            if !in_use.contains(&record.name) {
                store.remove_name(&record.name).await?;
                waiting.remove(&record.name);
            }
        }
        Ok(())
    }
}
