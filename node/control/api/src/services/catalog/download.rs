//! Reads blobs from the volume store, and records damage.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sandkeeper_control_wire::blob_ref;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{
    Actor, BlobAction, BlobDigest, CatalogAction, Label, Rejection, State, StoredBlob,
};
use sandkeeper_store::{BLOB_PART_BYTES, BlobRef, Store};
use tonic::Status;

use super::store_unavailable;
use crate::services::Api;
use crate::services::status::{Problem, rejected};

/// The parts that one download reads at a time.
const CONCURRENT_PARTS: usize = 3;

impl Api {
    /// The content of a blob of `owner`, from an offset.
    pub(super) async fn download(
        &self,
        state: &State,
        owner: &Label,
        blob: StoredBlob,
        offset: u64,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        const PART: u64 = BLOB_PART_BYTES as u64;
        let api = self.clone();
        let store = self.blob_store(state).await?;
        let owner = owner.clone();
        let read = move |part| {
            let api = api.clone();
            let store = store.clone();
            let owner = owner.clone();
            async move {
                let bytes = api.read_part(&store, &owner, blob, part).await?;
                Ok(bytes.slice(bytes.len().min(offset.saturating_sub(part * PART) as usize)..))
            }
        };
        Ok(stream::iter(offset / PART..BlobRef::parts(blob.size_bytes).end)
            .map(read)
            .buffered(CONCURRENT_PARTS)
            .boxed())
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
