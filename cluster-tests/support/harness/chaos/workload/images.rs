//! The client that pushes, tags, deletes and prunes cluster images, and reads them back.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IteratorRandom;
use sandkeeper_client::{Client, v1};
use tokio::time::sleep;

use super::caller::{Caller, done};
use crate::chaos::invariants::cluster_images::read_back;
use crate::chaos::record::Action;
use crate::chaos::violation::Invariant;
use crate::{Api, SyntheticImage, verify_image};

const NAMESPACE: &str = "images";
/// With this many names, most images outlive the store's retention.
const NAMES: usize = 24;
/// The number of base layers. Each is shared by several images at times, and at other times pruned and uploaded again.
const BASES: u8 = 8;
const PAUSE: Duration = Duration::from_millis(250);
/// Longer than that of other clients, because these calls also wait for the store.
const DEADLINE: Duration = Duration::from_secs(12);

/// A name that only this client changes, with its last acknowledged digest.
struct Tag {
    name: String,
    digest: Option<String>,
}

/// Runs until it is told to stop and has an image, and then reads every image.
pub(super) async fn work(mut caller: Caller, apis: Vec<Api>) {
    let mut tags: Vec<_> = (0..NAMES).map(|_| Tag::new(&mut caller)).collect();
    // Transfers start at any node, and fail over to the others.
    let from = |first| Api::client(&[&apis[first..], &apis[..first]].concat(), DEADLINE);
    let clients: Vec<_> = (0..apis.len()).map(from).collect();
    while !caller.is_over() || tags.iter().all(|tag| tag.digest.is_none()) {
        let changed = caller.rng.random_range(0..NAMES);
        let other = (0..NAMES)
            .filter(|index| tags[*index].digest.is_some())
            .choose(&mut caller.rng)
            .unwrap_or(changed);
        let [writer, reader] = [clients.len(); 2].map(|count| caller.rng.random_range(0..count));
        let source = tags[other].digest.clone();
        let tag = &mut tags[changed];
        match caller.rng.random_range(0..8) {
            0 if source.is_some() => Box::pin(prune(&mut caller)).await,
            1 | 2 if tag.digest.is_some() => Box::pin(tag.set(&mut caller, None)).await,
            3 if source.is_some() => Box::pin(tag.set(&mut caller, source)).await,
            _ => {
                let image = new_image(&mut caller);
                match image.upload(&clients[writer], NAMESPACE).await {
                    Ok(()) => Box::pin(tag.set(&mut caller, Some(image.digest()))).await,
                    Err(error) => {
                        caller.oracle().remark(&format!("an image upload failed: {error}").replace('\n', " "))
                    }
                }
            }
        }
        for index in [changed, other] {
            tags[index].check(&caller, &clients[reader]).await;
        }
        caller.rest(PAUSE).await;
    }
    for tag in &tags {
        while !tag.check(&caller, &clients[0]).await {
            sleep(PAUSE).await;
        }
    }
}

fn new_image(caller: &mut Caller) -> SyntheticImage {
    let base = vec![caller.rng.random_range(0..BASES); 300_000];
    let top = caller.rng.random::<u64>().to_le_bytes().repeat(caller.rng.random_range(1..50_000));
    SyntheticImage::new(vec![base, top])
}

async fn prune(caller: &mut Caller) {
    let call = |client: Client| async move {
        let older_than = Some(prost_types::Duration { seconds: 1, nanos: 0 });
        let request = v1::PruneImagesRequest { namespace: NAMESPACE.to_owned(), older_than };
        client.prune_images(request).await.map(|response| done(response.header))
    };
    caller.attempt(&Action::Other { call: "prune", target: NAMESPACE.to_owned() }, call).await;
}

impl Tag {
    fn new(caller: &mut Caller) -> Self {
        Self { name: caller.request_id("app:"), digest: None }
    }

    fn target(&self) -> v1::ImageRef {
        v1::ImageRef { namespace: NAMESPACE.to_owned(), name: self.name.clone() }
    }

    /// Puts the image, or deletes it if there is no digest.
    async fn set(&mut self, caller: &mut Caller, digest: Option<String>) {
        let request = (caller.request_id("c-"), Some(self.target()), digest.clone());
        let call = |client: Client| {
            let (request_id, r#ref, digest) = request.clone();
            let client = client.with_deadline(DEADLINE);
            async move {
                Ok(done(match digest {
                    Some(digest) => {
                        client.put_image(v1::PutImageRequest { request_id, r#ref, digest }).await?.header
                    }
                    None => client.delete_image(v1::DeleteImageRequest { request_id, r#ref }).await?.header,
                }))
            }
        };
        let action = Action::Other { call: "set image", target: format!("{} to {digest:?}", self.name) };
        if caller.until_known(action, call).await.is_ok() {
            self.digest = digest;
        } else {
            // A full disk or a delayed prune rejects a change, but an earlier attempt may still succeed.
            *self = Self::new(caller);
        }
    }

    /// Returns whether the read was conclusive.
    async fn check(&self, caller: &Caller, client: &Client) -> bool {
        let read = verify_image(client, self.target()).await;
        let Some(result) = read_back(&self.name, self.digest.as_deref(), read) else { return false };
        // A campaign in which no push succeeds must not count as checked.
        if self.digest.is_some() || result.is_err() {
            caller.oracle().checked(Invariant::ClusterImages, result);
        }
        true
    }
}
