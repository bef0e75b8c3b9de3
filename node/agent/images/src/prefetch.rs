//! Fetches the images of templates before a sandbox needs them.

use sandkeeper_proto::v1;
use tokio_util::sync::CancellationToken;

use super::disk_space::Urgency;
use super::{ImageError, ImageName, Images};

impl Images {
    /// Replaces the list of images to fetch. A pull in progress goes on.
    pub fn prefetch(&self, images: Vec<v1::ClusterImage>) {
        self.0.prefetch.send_replace(images);
    }

    /// Fetches the listed images one at a time, until `token` is cancelled. A failed one waits for the next list.
    pub async fn keep_prefetching(self, token: CancellationToken) {
        let mut list = self.0.prefetch.subscribe();
        let work = async {
            loop {
                let images = list.borrow_and_update().clone();
                for image in images {
                    self.prefetch_one(&image).await;
                    if list.has_changed().unwrap_or(true) {
                        break;
                    }
                }
                if list.changed().await.is_err() {
                    return;
                }
            }
        };
        token.run_until_cancelled(work).await;
    }

    async fn prefetch_one(&self, image: &v1::ClusterImage) {
        let Ok(name) = ImageName::in_cluster(&image.namespace, &image.digest) else { return };
        if let Err(error) = self.obtain_once(&image.namespace, &name, Urgency::Prefetch).await
            && !matches!(*error, ImageError::NoRoom { .. })
        {
            tracing::warn!(%error, "cannot prefetch an image");
        }
    }
}
