//! Manifests and indexes. A tag names a cluster image, and a digest names a blob.

use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use sandkeeper_client::v1;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::error::RegistryError;
use super::request::{CONTENT_DIGEST, Call, checked_digest};
use crate::error::ApiError;
use crate::request::extract::read_body_within;
use crate::transfer::OPAQUE;

/// The cluster's limit.
const MAX_MANIFEST_BYTES: usize = 4 << 20;
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Only these are served, so a caller cannot choose a type that a browser renders.
const MEDIA_TYPES: [&str; 4] = [
    OCI_MANIFEST,
    OCI_INDEX,
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];
const UNKNOWN: &str = "MANIFEST_UNKNOWN";
const INVALID: &str = "MANIFEST_INVALID";

/// The type of a manifest or index. `None` for any other content.
fn media_type(document: &[u8]) -> Option<&'static str> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Outline {
        media_type: Option<String>,
        layers: Option<IgnoredAny>,
        manifests: Option<IgnoredAny>,
    }
    let outline: Outline = serde_json::from_slice(document).ok()?;
    match (outline.media_type, outline.layers, outline.manifests) {
        (Some(stated), ..) => MEDIA_TYPES.into_iter().find(|known| *known == stated),
        (None, Some(_), None) => Some(OCI_MANIFEST),
        (None, None, Some(_)) => Some(OCI_INDEX),
        _ => None,
    }
}

enum Reference {
    Tag(v1::ImageRef),
    Digest(String),
}

impl Reference {
    fn from_call(Call { namespace, name, reference, .. }: &Call) -> Result<Self, RegistryError> {
        if reference.contains([':', '/']) {
            return checked_digest(reference).map(Self::Digest);
        }
        Ok(Self::Tag(v1::ImageRef { namespace: namespace.clone(), name: format!("{name}:{reference}") }))
    }
}

/// Also serves HEAD.
pub(super) async fn get(call: Call, method: Method) -> Result<Response, RegistryError> {
    let digest = match Reference::from_call(&call)? {
        Reference::Tag(image) => {
            call.client.get_image(image, v1::ReadOptions::default()).await?.image.unwrap_or_default().digest
        }
        Reference::Digest(digest) => {
            if method == Method::HEAD {
                // Pulls send this too, and must work while the cluster refuses new work.
                let _ = call.keep(&digest).await;
            }
            digest
        }
    };
    let blob = call.client.download_blob(call.download(&digest)?).await;
    let blob = blob.map_err(|error| RegistryError::missing(UNKNOWN, error))?;
    let no_manifest = || RegistryError::unknown(UNKNOWN, format!("blob {digest} is not a manifest"));
    let size = usize::try_from(blob.size()).ok().filter(|size| *size <= MAX_MANIFEST_BYTES);
    call.admission.hold(size.ok_or_else(no_manifest)?)?;
    let document = blob.bytes(MAX_MANIFEST_BYTES as u64).await?;
    let content_type = [(CONTENT_TYPE, media_type(&document).ok_or_else(no_manifest)?)];
    Ok((OPAQUE, content_type, [(CONTENT_DIGEST, digest)], document).into_response())
}

pub(super) async fn put(call: Call, request: Request) -> Result<Response, RegistryError> {
    let (expected, tag) = match Reference::from_call(&call)? {
        Reference::Tag(image) => (String::new(), Some(image)),
        Reference::Digest(digest) => (digest, None),
    };
    let document = read_body_within(request, MAX_MANIFEST_BYTES, "push a smaller manifest").await?;
    if media_type(&document).is_none() {
        let message = "the body must be a manifest or an index, in the format of OCI or of Docker's schema 2";
        return Err(RegistryError::invalid(INVALID, message));
    }
    let stored = call.client.upload_blob_bytes(call.upload(expected, None), document.into()).await;
    let digest = stored.map_err(ApiError::from)?.digest;
    if tag.is_some() {
        let request = v1::PutImageRequest { request_id: String::new(), r#ref: tag, digest: digest.clone() };
        call.client.put_image(request).await.map_err(|error| rejected(error.into()))?;
    }
    Ok(call.created("manifests", &digest))
}

fn rejected(error: ApiError) -> RegistryError {
    match error.status {
        StatusCode::NOT_FOUND => RegistryError::invalid("MANIFEST_BLOB_UNKNOWN", error.message),
        StatusCode::BAD_REQUEST => RegistryError::invalid(INVALID, error.message),
        _ => error.into(),
    }
}

/// Deletes a tag, or all tags of the repository that have a digest.
pub(super) async fn delete(call: Call) -> Result<StatusCode, RegistryError> {
    let tags = match Reference::from_call(&call)? {
        Reference::Tag(image) => vec![image],
        Reference::Digest(digest) => {
            let own =
                call.images().await?.into_iter().filter(|image| !image.shared && image.digest == digest);
            own.map(|v1::Image { namespace, name, .. }| v1::ImageRef { namespace, name }).collect()
        }
    };
    if tags.is_empty() {
        let message = format!("no tag of {} in namespace {} has this digest", call.name, call.namespace);
        return Err(RegistryError::unknown(UNKNOWN, message));
    }
    for tag in tags {
        call.client
            .delete_image(v1::DeleteImageRequest { request_id: String::new(), r#ref: Some(tag) })
            .await?;
    }
    Ok(StatusCode::ACCEPTED)
}
