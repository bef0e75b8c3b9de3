//! Copies one image from its registry into a namespace, without storing it on this machine.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use oci_spec::image::{Arch, Descriptor, Os};
use parking_lot::Mutex;
use sandkeeper_client::{Bytes, Client, ClientError, Code, UploadError, v1};
use sandkeeper_image_format::manifest::Document;
use sandkeeper_image_format::name::ImageName;
use sandkeeper_registry::{Registry, RegistryConfig, RegistryError};

use super::rate_limit::RateLimits;
use crate::image::documents::MAX_DOCUMENT_BYTES;

/// The cluster's limit for the manifests and indexes of one image.
const MAX_DOCUMENTS: usize = 64;
/// The most digests in one call of `KeepBlobs`.
const MAX_NAMES: usize = 1_024;
/// How often in a row a download may break without delivering any data.
const MAX_RESUMES: usize = 3;

/// Why an image was not copied.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The cluster does not take this image.
    #[error("{0}")]
    Image(String),
    #[error(transparent)]
    Cluster(ClientError),
}

impl From<ClientError> for CopyError {
    fn from(error: ClientError) -> Self {
        match error.code() {
            Some(Code::InvalidArgument | Code::NotFound | Code::DataLoss | Code::OutOfRange) => {
                Self::Image(error.to_string())
            }
            _ => Self::Cluster(error),
        }
    }
}

/// What the copies of one command share.
pub(super) struct Copier<'a> {
    client: &'a Client,
    namespace: String,
    registries: RegistryConfig,
    architectures: Vec<Arch>,
    limits: RateLimits,
    /// A lock for each blob that is being copied. Images with a common layer then download it once.
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    copied_bytes: AtomicU64,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        client: &'a Client,
        namespace: String,
        registries: RegistryConfig,
        architectures: Vec<Arch>,
        longest_wait: Duration,
    ) -> Self {
        let limits = RateLimits::new(longest_wait);
        Self {
            client,
            namespace,
            registries,
            architectures,
            limits,
            turns: Mutex::default(),
            copied_bytes: 0.into(),
        }
    }

    pub(super) fn copied_bytes(&self) -> u64 {
        self.copied_bytes.load(Relaxed)
    }

    /// Copies from the first mirror that has the image, or else from its registry.
    pub(super) async fn copy(&self, name: &ImageName) -> Result<v1::Image, CopyError> {
        for mirror in Registry::mirrors(name, &self.registries) {
            match self.copy_from(&mirror, name).await {
                Err(CopyError::Registry(error)) => tracing::warn!(%name, %error, "cannot pull from a mirror"),
                result => return result,
            }
        }
        let origin = Registry::origin(name, &self.registries);
        loop {
            self.limits.wait(origin.host()).await?;
            match self.copy_from(&origin, name).await {
                Err(CopyError::Registry(error)) => self.limits.note_error(origin.host(), error)?,
                result => return result.inspect(|_| self.limits.note_success(origin.host())),
            }
        }
    }

    async fn copy_from(&self, registry: &Registry, name: &ImageName) -> Result<v1::Image, CopyError> {
        let digest = registry.digest().await?;
        let mut pending = vec![digest.clone()];
        let mut seen = HashSet::new();
        let mut blobs = BTreeMap::new();
        let mut documents = Vec::new();
        while let Some(digest) = pending.pop() {
            if !seen.insert(digest.clone()) {
                continue;
            }
            if seen.len() > MAX_DOCUMENTS {
                return Err(CopyError::Image(format!("it has more than {MAX_DOCUMENTS} manifests")));
            }
            match self.document(registry, &digest).await? {
                Document::Index(index) => {
                    let wanted = index.manifests().iter().filter(|entry| self.is_wanted(entry));
                    pending.extend(wanted.map(|entry| entry.digest().to_string()));
                }
                Document::Manifest(manifest) => {
                    let all = manifest.layers().iter().chain([manifest.config()]);
                    blobs.extend(all.map(|blob| (blob.digest().to_string(), blob.size())));
                }
            }
            documents.push(digest);
        }
        if blobs.is_empty() {
            let wanted: Vec<_> = self.architectures.iter().map(ToString::to_string).collect();
            return Err(CopyError::Image(format!(
                "it has no image for linux/{}; see --platform",
                wanted.join(" or ")
            )));
        }
        let kept = self.keep(&documents.into_iter().chain(blobs.keys().cloned()).collect::<Vec<_>>()).await?;
        for (digest, size) in blobs.iter().filter(|(digest, _)| !kept.contains(*digest)) {
            self.copy_blob(registry, digest, *size).await?;
        }
        // A cluster image needs a tag. Sandboxes find it by its digest too.
        let name = match name.digest() {
            Some(digest) => format!("{}:{}", name.repository(), digest.replace(':', "-")),
            None => name.to_string(),
        };
        let target = v1::ImageRef { namespace: self.namespace.clone(), name };
        let request = v1::PutImageRequest { r#ref: Some(target), digest, ..Default::default() };
        Ok(self.client.put_image(request).await?.image.unwrap_or_default())
    }

    fn is_wanted(&self, entry: &Descriptor) -> bool {
        entry.platform().as_ref().is_none_or(|platform| {
            *platform.os() == Os::Linux && self.architectures.contains(platform.architecture())
        })
    }

    /// Reads an index or a manifest from the cluster, or else copies it there. Registries count only these as pulls.
    async fn document(&self, registry: &Registry, digest: &str) -> Result<Document, CopyError> {
        let request = v1::DownloadBlobRequest {
            namespace: self.namespace.clone(),
            digest: digest.to_owned(),
            offset: 0,
        };
        let stored = async { self.client.download_blob(request).await?.bytes(MAX_DOCUMENT_BYTES).await };
        // The namespace can also read the blobs of shared images, which it does not have.
        let is_kept = !self.keep(&[digest.to_owned()]).await?.is_empty();
        let stored = if is_kept { stored.await.ok() } else { None };
        let bytes = if let Some(bytes) = stored {
            bytes
        } else {
            let bytes = Bytes::from(registry.document(Some(digest)).await?.bytes);
            self.client
                .upload_blob_bytes(self.start(digest, None), bytes.clone())
                .await
                .map_err(upload_error)?;
            bytes
        };
        Document::parse(&bytes).map_err(|error| CopyError::Image(error.to_string()))
    }

    /// Those of these blobs that the namespace has.
    async fn keep(&self, digests: &[String]) -> Result<HashSet<String>, ClientError> {
        let mut kept = HashSet::new();
        for names in digests.chunks(MAX_NAMES) {
            let request = v1::KeepBlobsRequest { namespace: self.namespace.clone(), names: names.to_vec() };
            kept.extend(self.client.keep_blobs(request).await?.blobs.into_keys());
        }
        Ok(kept)
    }

    async fn copy_blob(&self, registry: &Registry, digest: &str, size: u64) -> Result<(), CopyError> {
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(digest).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(digest.to_owned(), Arc::downgrade(&turn));
            turn
        };
        let _turn = turn.lock().await;
        let mut retries = registry.retries();
        while self.keep(&[digest.to_owned()]).await?.is_empty() {
            // The cluster verifies the digest.
            let data = || {
                let counted = download(registry, digest, size).inspect_ok(|chunk| {
                    self.copied_bytes.fetch_add(chunk.len() as u64, Relaxed);
                });
                counted.map_err(io::Error::other)
            };
            match self
                .client
                .upload_blob_from(self.start(digest, Some(size)), data)
                .await
                .map_err(upload_error)
            {
                Err(CopyError::Registry(error)) => retries.wait(error).await?,
                result => return result.map(drop),
            }
        }
        Ok(())
    }

    fn start(&self, digest: &str, size_bytes: Option<u64>) -> v1::UploadBlobStart {
        let namespace = self.namespace.clone();
        v1::UploadBlobStart { namespace, digest: digest.to_owned(), size_bytes, ..Default::default() }
    }
}

fn upload_error(error: UploadError) -> CopyError {
    match error {
        UploadError::Client(error) => error.into(),
        UploadError::Source(error) => CopyError::Registry(
            error
                .downcast()
                .unwrap_or_else(|silence| RegistryError::Transient(format!("the registry sent {silence}"))),
        ),
        other => CopyError::Image(other.to_string()),
    }
}

/// A download in progress.
#[derive(Default)]
struct Download {
    offset: u64,
    chunks: Option<BoxStream<'static, Result<Bytes, RegistryError>>>,
}

/// Streams a blob, and resumes it after a broken connection.
fn download(
    registry: &Registry,
    digest: &str,
    size: u64,
) -> impl Stream<Item = Result<Bytes, RegistryError>> + Send {
    stream::try_unfold(Download::default(), move |mut download| async move {
        let mut error = RegistryError::Transient(format!("{} closed the connection early", registry.host()));
        for _ in 0..=MAX_RESUMES {
            if download.offset >= size {
                return Ok(None);
            }
            let mut chunks = if let Some(chunks) = download.chunks.take() {
                chunks
            } else {
                let opened = registry.blob(digest, download.offset).await?;
                if !opened.starts_at_offset {
                    break;
                }
                opened.stream
            };
            match chunks.next().await {
                Some(Ok(chunk)) => {
                    let offset = download.offset + chunk.len() as u64;
                    return Ok(Some((chunk, Download { offset, chunks: Some(chunks) })));
                }
                Some(Err(broken)) => error = broken,
                None => {}
            }
        }
        Err(error)
    })
}
