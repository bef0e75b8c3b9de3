//! Reads blobs from the volume store, and records damage.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sandkeeper_control_wire::blob_ref;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{
    Actor, BlobAction, BlobDigest, CatalogAction, Label, Rejection, State, StoredBlob,
};
use sandkeeper_store::{BLOB_PART_BYTES, Store};
use sandkeeper_transport::shares::Permit;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{IDLE_TIMEOUT, store_unavailable};
use crate::services::Api;
use crate::services::status::{Problem, rejected, shutting_down, unavailable};

/// The parts that one download reads at a time.
const CONCURRENT_PARTS: usize = 3;
const PART: u64 = BLOB_PART_BYTES as u64;
/// The data in one message of a download. The allocator is slow to reclaim larger buffers that cross threads.
pub(in crate::services) const MESSAGE_BYTES: usize = 63 * 1024;

type Chunks = BoxStream<'static, Result<Bytes, Status>>;

impl Api {
    /// The content of a blob of `owner`, from an offset.
    pub(super) async fn download(
        &self,
        state: &State,
        owner: &Label,
        blob: StoredBlob,
        offset: u64,
    ) -> Result<Chunks, Status> {
        self.download_ranges(state, owner, blob, std::slice::from_ref(&(offset..blob.size_bytes))).await
    }

    /// These ascending ranges of a blob, one after the other. Each part of the blob is read once.
    pub(super) async fn download_ranges(
        &self,
        state: &State,
        owner: &Label,
        blob: StoredBlob,
        ranges: &[Range<u64>],
    ) -> Result<Chunks, Status> {
        let api = self.clone();
        let store = self.blob_store(state).await?;
        let owner = owner.clone();
        let read = move |(part, slices): (u64, Vec<Range<usize>>)| {
            let api = api.clone();
            let store = store.clone();
            let owner = owner.clone();
            async move {
                let bytes = api.read_part(&store, &owner, blob, part).await?;
                Ok(match &slices[..] {
                    [only] => bytes.slice(only.clone()),
                    _ => slices.into_iter().map(|slice| &bytes[slice]).collect::<Vec<_>>().concat().into(),
                })
            }
        };
        Ok(stream::iter(by_part(ranges, blob.size_bytes)).map(read).buffered(CONCURRENT_PARTS).boxed())
    }

    /// Cuts chunks into the data of messages, and keeps `permit` until the last one is taken.
    pub(super) fn send_in_messages(&self, chunks: Chunks, permit: Permit) -> Chunks {
        // A response is not polled while its client does not read, so a task enforces the idle timeout.
        let (sender, messages) = mpsc::channel(16);
        let api = self.clone();
        let task = AbortOnDropHandle::new(self.inner.tasks.spawn(async move {
            let _permit = permit;
            api.unless_stopped(send_all(chunks, sender)).await?
        }));
        let end = stream::once(task).filter_map(|sent| {
            std::future::ready(sent.unwrap_or_else(|_| Err(shutting_down())).err().map(Err))
        });
        ReceiverStream::new(messages).map(Ok).chain(end).boxed()
    }

    /// A whole blob of a namespace, which may have at most `limit` bytes.
    pub(super) async fn read_blob(
        &self,
        state: &State,
        namespace: &Label,
        digest: BlobDigest,
        limit: u64,
    ) -> Result<Vec<u8>, Status> {
        let blob = state.blob(namespace, digest).ok_or_else(|| rejected(Rejection::BlobNotFound(digest)))?;
        if blob.size_bytes > limit {
            return Err(rejected(Rejection::invalid(
                "digest",
                format!("{digest} must have at most {limit} bytes"),
            )));
        }
        let parts: Vec<Bytes> = self.download(state, namespace, blob, 0).await?.try_collect().await?;
        Ok(parts.concat())
    }

    async fn read_part(
        &self,
        store: &Store,
        owner: &Label,
        blob: StoredBlob,
        part: u64,
    ) -> Result<Bytes, Status> {
        let error = match store.read_blob_part(blob_ref(blob), blob.size_bytes, part).await {
            Err(error) if error.is_damage() => error,
            read => return read.map(Bytes::from_owner).map_err(store_unavailable),
        };
        let StoredBlob { digest, object, .. } = blob;
        let now = self.parts().raft.replica().look(|view| view.state.blob(owner, digest));
        if now.map(blob_ref) != Some(blob_ref(blob)) {
            return Err(store_unavailable(format!(
                "blob {digest} was deleted or replaced during the download"
            )));
        }
        tracing::error!(namespace = %owner, %digest, %error, "a blob is damaged");
        self.change_catalog(
            &Actor::Leader,
            owner,
            CatalogAction::Blob(BlobAction::ReportDamage(digest, object)),
        )
        .await?;
        let text = format!("cannot read blob {digest}: {error}; import, push or build its image again");
        Err(Problem::new(Reason::BlobDamaged, text).status())
    }
}

/// The slices that ranges have in each part of a blob of this size.
fn by_part(ranges: &[Range<u64>], size: u64) -> BTreeMap<u64, Vec<Range<usize>>> {
    let mut parts = BTreeMap::<_, Vec<_>>::new();
    for range in ranges {
        let end = range.end.min(size);
        let mut start = range.start;
        while start < end {
            let length = (end - start).min(PART - start % PART) as usize;
            let within = (start % PART) as usize;
            parts.entry(start / PART).or_default().push(within..within + length);
            start += length as u64;
        }
    }
    parts
}

async fn send_all(mut chunks: Chunks, to: mpsc::Sender<Bytes>) -> Result<(), Status> {
    while let Some(mut chunk) = chunks.try_next().await? {
        while !chunk.is_empty() {
            let sent = to.send_timeout(chunk.split_to(chunk.len().min(MESSAGE_BYTES)), IDLE_TIMEOUT).await;
            sent.map_err(|_| unavailable("the download was not read for a minute; resume it at its offset"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_split_at_parts_and_end_with_the_blob() {
        let ranges = [1..3, PART - 2..PART + 1, PART + 5..u64::MAX, u64::MAX..u64::MAX];
        let expected = [(0, vec![1..3, BLOB_PART_BYTES - 2..BLOB_PART_BYTES]), (1, vec![0..1, 5..9])];
        assert_eq!(by_part(&ranges, PART + 9), expected.into());
    }
}
