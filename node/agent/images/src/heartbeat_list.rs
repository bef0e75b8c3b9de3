//! The list of images that heartbeats report. Placement prefers an agent that has the image.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use containerd_api::services::events::v1::SubscribeRequest;
use containerd_api::services::images::v1::Image as Record;
use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_image_format::manifest::digest;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Response;

use super::store::{Store, local};
use super::{ContainerdFault, ImageError, ImageName, Images};

/// The most bytes of all names together. A heartbeat must fit in a 1 MiB message, which holds a few thousand images.
const MAX_NAME_BYTES: usize = 512 * 1024;
/// Image events within this time count as one change.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);
/// Much longer than it takes to subscribe. A second listing finds the changes made until then.
const SECOND_LISTING_DELAY: Duration = Duration::from_secs(1);
/// How often containerd's images are listed, in case an event is missed.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);
/// How often the agent's own store is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a retry when containerd is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// An agent's images, as its heartbeats report them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageList {
    /// The digest of the names. Empty: the list is not known.
    pub digest: String,
    /// The full names of each image, by tag and by digest.
    pub names: Vec<String>,
}

impl ImageList {
    fn from_records(records: &[Record]) -> Self {
        let mut names = BTreeSet::new();
        for record in records {
            // Sandboxes never ask for other kinds of name, such as a bare digest.
            let Some(name) =
                ImageName::parse(&record.name).ok().filter(|name| name.to_string() == record.name)
            else {
                continue;
            };
            if let Some(target) = &record.target {
                names.insert(name.pinned(&target.digest).to_string());
            }
            names.insert(name.to_string());
        }
        let mut bytes_left = MAX_NAME_BYTES;
        let fits = |name: &String| {
            bytes_left = bytes_left.saturating_sub(name.len());
            bytes_left > 0
        };
        let names: Vec<_> = names.into_iter().take_while(fits).collect();
        Self { digest: digest(names.join("\n").as_bytes()), names }
    }
}

impl Images {
    /// The list for heartbeats, as [`Self::keep_list`] maintains it.
    pub fn list(&self) -> watch::Receiver<Arc<ImageList>> {
        self.0.list.subscribe()
    }

    /// Keeps the list current until `token` is cancelled. Changes made by other programs are included.
    pub async fn keep_list(self, token: CancellationToken) {
        let mut failing = false;
        while let Some(result) = token.run_until_cancelled(self.follow(&mut failing)).await {
            let Err(fault) = result else { continue };
            if !failing {
                tracing::warn!(%fault, "cannot list this agent's images; retrying");
            }
            failing = true;
            token.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
        }
    }

    async fn publish(&self) -> Result<(), ImageError> {
        let list = ImageList::from_records(&self.0.store.records(None).await?);
        self.0.list.send_if_modified(|reported| {
            let changed = **reported != list;
            *reported = Arc::new(list);
            changed
        });
        Ok(())
    }

    /// Lists the agent's own store whenever its names have changed. Clears `failing` once the list is known.
    async fn poll(&self, store: &local::Store, failing: &mut bool) -> Result<(), ImageError> {
        let mut listed = None;
        loop {
            let changed = Some(store.run(local::Store::names_changed).await?);
            if listed != changed {
                // A later change then has another timestamp.
                tokio::time::sleep(DEBOUNCE_DELAY).await;
                self.publish().await?;
                listed = changed;
                *failing = false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Follows events until containerd closes the stream. Clears `failing` once the list is known.
    async fn follow(&self, failing: &mut bool) -> Result<(), ImageError> {
        let mut client = match &self.0.store {
            Store::Containerd(store) => store.client.events(),
            Store::Local(store) => return self.poll(store, failing).await,
        };
        let request = SubscribeRequest { filters: vec!["topic~=\"^/images/\"".to_owned()] };
        // containerd sends its response with the first event, which may never come, so the response is awaited as part
        // of the stream.
        let subscription = async move { client.subscribe(request).await.map(Response::into_inner) };
        let mut events = pin!(stream::once(subscription).try_flatten());
        let mut interval = SECOND_LISTING_DELAY;
        loop {
            self.publish().await?;
            *failing = false;
            match tokio::time::timeout(interval, events.next()).await {
                Err(_) => {}
                Ok(Some(Ok(_))) => tokio::time::sleep(DEBOUNCE_DELAY).await,
                Ok(Some(Err(status))) => return Err(ContainerdFault::of("stream events")(status).into()),
                Ok(None) => return Ok(()),
            }
            interval = RELIST_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use containerd_api::types::Descriptor;

    use super::*;

    fn record(name: &str) -> Record {
        let target = Descriptor { digest: format!("sha256:{}", "ab".repeat(32)), ..Descriptor::default() };
        Record { name: name.to_owned(), target: Some(target), ..Record::default() }
    }

    #[test]
    fn an_image_is_reported_by_tag_and_by_digest() {
        let list = ImageList::from_records(&[
            record("docker.io/library/b:1"),
            record("sha256:abcd"),
            record("a/b@x"),
        ]);
        let digest = format!("docker.io/library/b@sha256:{}", "ab".repeat(32));
        assert_eq!(list.names, ["docker.io/library/b:1".to_owned(), digest]);
        assert_ne!(list.digest, ImageList::from_records(&[]).digest);
        assert_ne!(ImageList::from_records(&[]).digest, "");
    }

    #[test]
    fn a_list_fits_into_a_heartbeat() {
        let many: Vec<_> = (0..10_000).map(|number| record(&format!("example.com/a{number}:1"))).collect();
        let bytes: usize = ImageList::from_records(&many).names.iter().map(String::len).sum();
        assert!((MAX_NAME_BYTES / 2..MAX_NAME_BYTES).contains(&bytes), "{bytes}");
    }
}
