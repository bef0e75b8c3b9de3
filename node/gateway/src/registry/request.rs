//! Who calls the registry, and about what.

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{Client, v1};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::RegistryError;
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::{Caller, basic_token, presented_token};
use crate::request::extract::{Path, parse_query};
use crate::transfer::is_blob_digest;

pub(super) const CONTENT_DIGEST: &str = "docker-content-digest";
const MAX_NAME_BYTES: usize = 255;

/// A caller whose token may also be the password of Basic authentication.
pub(super) struct Login(pub Caller);

impl FromRequestParts<Gateway> for Login {
    type Rejection = RegistryError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, RegistryError> {
        let password = basic_token(&parts.headers);
        let token = presented_token(&parts.headers).or(password.as_deref()).ok_or_else(|| {
            ApiError::unauthenticated("log in with any user name, and a token of the cluster as the password")
        })?;
        Ok(Self(Caller::admit(gateway, token, &Admission::from_extensions(&parts.extensions)).await?))
    }
}

/// An authenticated request about a repository.
pub(super) struct Call {
    pub client: Client,
    pub namespace: String,
    pub admission: Admission,
    pub name: String,
    /// The tag, digest or upload ID at the end of the path, unchecked.
    pub reference: String,
    query: String,
}

#[derive(Deserialize)]
struct Segments {
    name: String,
    #[serde(default)]
    reference: String,
}

impl FromRequestParts<Gateway> for Call {
    type Rejection = RegistryError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, RegistryError> {
        let Login(caller) = Login::from_request_parts(parts, gateway).await?;
        let Path(Segments { name, reference }) = Path::from_request_parts(parts, gateway).await?;
        if !is_repository(&name) {
            let rule = format!(
                "a repository has at most {MAX_NAME_BYTES} lower-case letters, digits and `._-/`, and each part of it \
                 begins and ends with a letter or a digit"
            );
            return Err(RegistryError::invalid("NAME_INVALID", rule));
        }
        Ok(Self {
            namespace: caller.namespace().to_owned(),
            client: caller.client,
            admission: Admission::from_extensions(&parts.extensions),
            name,
            reference,
            query: parts.uri.query().unwrap_or_default().to_owned(),
        })
    }
}

impl Call {
    pub(super) fn query<T: DeserializeOwned>(&self) -> Result<T, RegistryError> {
        Ok(parse_query(&self.query)?)
    }

    /// Returns a blob if the namespace has it. A client then skips its upload, so the blob is kept like a new one.
    pub(super) async fn keep(&self, digest: &str) -> Result<Option<v1::Blob>, RegistryError> {
        let request =
            v1::KeepBlobsRequest { namespace: self.namespace.clone(), names: vec![checked_digest(digest)?] };
        Ok(self.client.keep_blobs(request).await?.blobs.remove(digest))
    }

    pub(super) fn download(&self, digest: &str) -> Result<v1::DownloadBlobRequest, RegistryError> {
        Ok(v1::DownloadBlobRequest {
            namespace: self.namespace.clone(),
            digest: checked_digest(digest)?,
            offset: 0,
        })
    }

    pub(super) fn upload(&self, digest: String, size_bytes: Option<u64>) -> v1::UploadBlobStart {
        v1::UploadBlobStart { namespace: self.namespace.clone(), digest, size_bytes, ..Default::default() }
    }

    /// The repository's images, including shared ones.
    pub(super) async fn images(&self) -> Result<Vec<v1::Image>, RegistryError> {
        images(&self.client, &self.namespace, &self.name).await
    }

    /// The response to a push. `kind` is `blobs` or `manifests`.
    pub(super) fn created(&self, kind: &str, digest: &str) -> Response {
        let location = [(LOCATION, format!("/v2/{}/{kind}/{digest}", self.name))];
        (StatusCode::CREATED, location, [(CONTENT_DIGEST, digest)]).into_response()
    }
}

/// The images that a namespace can use. An empty repository selects all.
pub(super) async fn images(
    client: &Client,
    namespace: &str,
    repository: &str,
) -> Result<Vec<v1::Image>, RegistryError> {
    let namespace = namespace.to_owned();
    let repository = repository.to_owned();
    let request = v1::ListImagesRequest { namespace, repository, page_size: 500, ..Default::default() };
    Ok(client.list_images(request).await?.images)
}

pub(super) fn is_repository(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= MAX_NAME_BYTES
        && name.chars().all(|c| is_plain(c) || "._-/".contains(c))
        && name.split('/').all(|part| part.starts_with(is_plain) && part.ends_with(is_plain))
}

/// Returns a digest if it is valid.
pub(super) fn checked_digest(digest: &str) -> Result<String, RegistryError> {
    if is_blob_digest(digest) {
        return Ok(digest.to_owned());
    }
    Err(RegistryError::invalid("DIGEST_INVALID", "the digest must be `sha256:` and 64 hexadecimal digits"))
}
