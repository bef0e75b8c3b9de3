//! Finds the blobs of an image from its manifest or index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sandkeeper_async::try_blocking;
use sandkeeper_statemachine::{
    BlobDigest, ClusterImage, ImageContent, Label, MAX_BASES, MAX_BLOBS, Rejection, State,
};
use serde::Deserialize;
use tonic::Status;

use crate::services::Api;
use crate::services::status::{rejected, shutting_down};

/// The size of a manifest or index, as in registries.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
/// The manifests and indexes of one image.
const MAX_DOCUMENTS: usize = 64;

/// The OCI type and the Docker type.
const MANIFESTS: [&str; 2] =
    ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];
const INDEXES: [&str; 2] =
    ["application/vnd.oci.image.index.v1+json", "application/vnd.docker.distribution.manifest.list.v2+json"];

/// The references of a manifest or index.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    media_type: Option<String>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
}

impl Document {
    /// None: it is neither a manifest nor an index, or claims to be both.
    fn media_type(&self) -> Option<&'static str> {
        let types = match (&self.config, &self.layers, &self.manifests) {
            (Some(_), _, None) => MANIFESTS,
            (None, None, Some(_)) => INDEXES,
            _ => return None,
        };
        types.into_iter().find(|known| self.media_type.as_ref().is_none_or(|stated| stated == known))
    }
}

fn unusable(why: impl Into<String>) -> Status {
    rejected(Rejection::invalid("digest", why))
}

/// The blobs of a base, with their sizes.
pub(super) fn blobs_of(state: &State, base: &ClusterImage) -> BTreeMap<BlobDigest, u64> {
    // The commit itself is one more link in the chain.
    let images =
        state.cluster_image(base).into_iter().flat_map(|image| state.with_bases(image).take(MAX_BASES - 1));
    let blobs = images.flat_map(|image| {
        image.content.blobs.iter().filter_map(move |digest| state.blob(image.namespace, *digest))
    });
    blobs.map(|blob| (blob.digest, blob.size_bytes)).collect()
}

impl Api {
    /// Checks that the namespace has the image with this digest. An index may lack the manifests of some platforms.
    pub(super) async fn image_content(
        &self,
        state: &State,
        namespace: &Label,
        digest: BlobDigest,
    ) -> Result<Arc<ImageContent>, Status> {
        let known = state.cluster_image(&ClusterImage { namespace: namespace.clone(), digest });
        let base = known.and_then(|image| image.content.base.as_deref().cloned());
        self.image_content_on(state, namespace, digest, base).await
    }

    /// Like [`Self::image_content`], for an image whose layers may be those of a `base` in another namespace.
    pub(super) async fn image_content_on(
        &self,
        state: &State,
        namespace: &Label,
        digest: BlobDigest,
        base: Option<ClusterImage>,
    ) -> Result<Arc<ImageContent>, Status> {
        let shared = base.as_ref().map_or_default(|base| blobs_of(state, base));
        let is_shared = |layer: &&Descriptor| {
            layer.digest.parse().is_ok_and(|digest: BlobDigest| shared.get(&digest) == Some(&layer.size))
        };
        let _permit = self.begin_transfer(namespace).await?;
        // The inner error is the digest of a missing blob.
        let find = |descriptor: &Descriptor| {
            let digest: BlobDigest = descriptor
                .digest
                .parse()
                .map_err(|rule| unusable(format!("each digest in a manifest {rule}")))?;
            match state.blob(namespace, digest).map(|blob| blob.size_bytes) {
                Some(size) if size != descriptor.size => Err(unusable(format!(
                    "the manifest states {} bytes for {digest}, which has {size}",
                    descriptor.size
                ))),
                size => Ok(size.map(|_| digest).ok_or(digest)),
            }
        };
        let mut blobs = BTreeSet::new();
        let mut documents = vec![digest];
        let mut next = 0;
        let mut media_type = None;
        let mut missing = None;
        let mut is_runnable = false;
        while let Some(&digest) = documents.get(next) {
            next += 1;
            let bytes = self.read_blob(state, namespace, digest, MAX_DOCUMENT_BYTES).await?;
            let parsed = try_blocking(move || serde_json::from_slice::<Document>(&bytes))
                .await
                .map_err(|_| shutting_down())?;
            let document =
                parsed.map_err(|error| unusable(format!("is not an image manifest or index: {error}")))?;
            let own_type = document
                .media_type()
                .ok_or_else(|| unusable("is not an OCI or Docker (schema 2) image manifest or index"))?;
            media_type.get_or_insert(own_type);
            for child in document.manifests.iter().flatten() {
                match find(child)? {
                    Ok(child) if documents.contains(&child) => {}
                    Ok(child) if documents.len() < MAX_DOCUMENTS => documents.push(child),
                    Ok(_) => {
                        return Err(unusable(format!("an image may have at most {MAX_DOCUMENTS} manifests")));
                    }
                    Err(child) => missing = missing.or(Some(child)),
                }
            }
            let own = document
                .config
                .iter()
                .chain(document.layers.iter().flatten().filter(|layer| !is_shared(layer)));
            match own.map(find).collect::<Result<Result<Vec<_>, _>, _>>()? {
                Ok(own) => {
                    is_runnable |= !own.is_empty();
                    blobs.extend(own.into_iter().chain([digest]));
                }
                Err(blob) => missing = Some(blob),
            }
            if blobs.len() > MAX_BLOBS {
                return Err(unusable(format!("an image may have at most {MAX_BLOBS} blobs")));
            }
        }
        match (media_type.filter(|_| is_runnable), missing) {
            (Some(media_type), _) => Ok(Arc::new(ImageContent {
                digest,
                media_type: media_type.into(),
                base: base.map(Box::new),
                blobs: Vec::from_iter(blobs),
            })),
            (None, Some(blob)) => Err(rejected(Rejection::BlobNotFound(blob))),
            (None, None) => Err(unusable("is an index without any manifest")),
        }
    }
}
