//! Where a pull gets its content: from a registry, or from the cluster.

use futures::{StreamExt as _, TryStreamExt as _};
use sandkeeper_image_format::manifest::{self, MAX_DOCUMENT_BYTES};
use tonic::{Code, Status};

use crate::cluster_client::ClusterClient;
use sandkeeper_registry::{BlobChunks, RawDocument, Registry, RegistryError, Retries};

/// One source of one image.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Registry(&'a Registry),
    /// The blobs of a namespace.
    Cluster(&'a ClusterClient, &'a str),
}

impl<'a> Source<'a> {
    /// Its name in messages.
    pub(crate) fn host(self) -> &'a str {
        match self {
            Self::Registry(registry) => registry.host(),
            Self::Cluster(..) => "the cluster",
        }
    }

    pub(crate) fn retries(self) -> Retries {
        match self {
            Self::Registry(registry) => registry.retries(),
            Self::Cluster(..) => Retries::new(false),
        }
    }

    /// See [`Registry::document`].
    pub(crate) async fn document(self, digest: Option<&str>) -> Result<RawDocument, RegistryError> {
        if let Self::Registry(registry) = self {
            return registry.document(digest).await;
        }
        let digest = digest.unwrap_or_default();
        let mut chunks = self.blob(digest, 0).await?.stream;
        let mut bytes = Vec::new();
        while bytes.len() <= MAX_DOCUMENT_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            bytes.extend_from_slice(&chunk);
        }
        if manifest::digest(&bytes) != digest {
            let why = format!("the cluster sent a manifest that does not match digest {digest}");
            return Err(RegistryError::Local(why));
        }
        Ok(RawDocument { bytes, digest: digest.to_owned() })
    }

    /// See [`Registry::blob`].
    pub(crate) async fn blob(self, digest: &str, offset: u64) -> Result<BlobChunks, RegistryError> {
        match self {
            Self::Registry(registry) => registry.blob(digest, offset).await,
            Self::Cluster(client, namespace) => {
                let stream =
                    client.download(namespace, digest, offset).map_err(|status| final_error(&status));
                Ok(BlobChunks { starts_at_offset: true, stream: stream.boxed() })
            }
        }
    }
}

/// The client has retried already.
fn final_error(status: &Status) -> RegistryError {
    let why = format!("cannot download from the cluster: {}", status.message());
    if status.code() == Code::NotFound { RegistryError::Permanent(why) } else { RegistryError::Local(why) }
}
