//! A client for the pull side of the OCI distribution API. Agents and `image pull` share it.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! Architecture invariant: a host's credentials go only to that host and to the token service that it names.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

mod auth;
mod config;
mod error;
mod http;
mod retries;
mod session;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
pub use config::{InvalidMirror, Mirror, RegistryConfig};
pub use error::RegistryError;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use oci_spec::image::Digest;
use reqwest::header::{ACCEPT, HeaderMap, HeaderValue, RANGE};
use reqwest::{Method, Response, StatusCode};
use sandkeeper_image_format::credentials::Login;
use sandkeeper_image_format::manifest::{self, ACCEPTED, MAX_DOCUMENT_BYTES};
use sandkeeper_image_format::name::{ImageName, canonical_host};
use sandkeeper_proto::v1;

pub use self::retries::Retries;
use self::session::Session;

/// Where Docker itself pulls from Docker Hub, and so the host that firewalls admit.
const DOCKER_HUB_API: &str = "registry-1.docker.io";

/// One source of one image: its registry, or a mirror of it.
pub struct Registry {
    session: Session,
    name: ImageName,
    is_mirror: bool,
}

/// An index or a manifest that matches its digest, and is not parsed yet.
#[derive(Debug)]
pub struct RawDocument {
    pub bytes: Vec<u8>,
    pub digest: String,
}

/// The chunks of a blob.
pub struct BlobChunks {
    /// The stream starts at the requested offset. Otherwise it starts at 0.
    pub starts_at_offset: bool,
    pub stream: BoxStream<'static, Result<Bytes, RegistryError>>,
}

impl Registry {
    /// The registry that `name` names.
    pub fn origin(name: &ImageName, config: &RegistryConfig) -> Self {
        let is_hub = canonical_host(name.registry()) == "docker.io";
        let host = name.registry();
        let api_host = if is_hub { DOCKER_HUB_API } else { host };
        let scheme = plain_http(config, host);
        let repository = name.reference().repository().to_owned();
        let session = Session::new(host, api_host, scheme, repository, config.credentials.clone());
        Self { session, name: name.clone(), is_mirror: false }
    }

    /// The registry of `name`, with a tenant's login instead of the agent's. `None`: `logins` has none for it.
    pub fn with_login(
        name: &ImageName,
        config: &RegistryConfig,
        logins: &BTreeMap<String, v1::RegistryLogin>,
    ) -> Option<Self> {
        let of_host = logins.iter().find(|(host, _)| canonical_host(host) == canonical_host(name.registry()));
        let login = logins.get(&name.repository()).or(of_host.map(|(_, login)| login))?;
        let mut registry = Self::origin(name, config);
        registry.session.login = Some(Login::from(login));
        Some(registry)
    }

    /// The mirrors of the registry of `name`, in order.
    pub fn mirrors(name: &ImageName, config: &RegistryConfig) -> Vec<Self> {
        let origin = canonical_host(name.registry());
        let source = |mirror: &Mirror| {
            let scheme = mirror.scheme.or_else(|| plain_http(config, &mirror.host));
            let repository = format!("{}{}", mirror.prefix, name.reference().repository());
            let session =
                Session::new(&mirror.host, &mirror.host, scheme, repository, config.credentials.clone());
            Self { session, name: name.clone(), is_mirror: true }
        };
        config.mirrors.iter().filter(|mirror| mirror.origin == origin).map(source).collect()
    }

    /// `host` or `host:port`.
    pub fn host(&self) -> &str {
        self.session.host()
    }

    /// The retries for one request.
    pub fn retries(&self) -> Retries {
        Retries::new(self.is_mirror)
    }

    /// Downloads the index or manifest with `digest`, or else the image's own, with retries.
    pub async fn document(&self, digest: Option<&str>) -> Result<RawDocument, RegistryError> {
        let mut retries = self.retries();
        loop {
            match self.try_document(digest.or(self.name.digest())).await {
                Ok(found) => return Ok(found),
                Err(error) => retries.wait(error).await?,
            }
        }
    }

    /// The digest that the image's name has now, with retries. It asks with HEAD, which Docker Hub does not count as a pull.
    pub async fn digest(&self) -> Result<String, RegistryError> {
        let mut retries = self.retries();
        loop {
            match self.try_digest().await {
                Ok(found) => return Ok(found),
                Err(error) => retries.wait(error).await?,
            }
        }
    }

    async fn try_digest(&self) -> Result<String, RegistryError> {
        let path = self.with_query(&self.manifest_path(self.name.digest()));
        let response = self.session.request(Method::HEAD, &path, &accepted()).await?;
        let announced = announced_digest(&response).filter(|_| response.status().is_success());
        let is_usable = |digest: &&str| {
            digest.parse::<Digest>().is_ok() && self.name.digest().is_none_or(|wanted| wanted == *digest)
        };
        match announced.filter(is_usable) {
            Some(digest) => Ok(digest.to_owned()),
            // Not every registry supports HEAD, and only GET has the reason of a failure.
            None => Ok(self.try_document(self.name.digest()).await?.digest),
        }
    }

    fn manifest_path(&self, digest: Option<&str>) -> String {
        format!("manifests/{}", digest.or(self.name.reference().tag()).unwrap_or("latest"))
    }

    /// `ns` tells a mirror of several registries which one is meant, as containerd does.
    fn with_query(&self, path: &str) -> String {
        if self.is_mirror { format!("{path}?ns={}", self.name.registry()) } else { path.to_owned() }
    }

    async fn try_document(&self, digest: Option<&str>) -> Result<RawDocument, RegistryError> {
        let host = self.host();
        let mut response = self.get(&self.manifest_path(digest), &accepted()).await?;
        let bytes = http::body(&mut response, MAX_DOCUMENT_BYTES).await?.ok_or_else(|| {
            RegistryError::Permanent(format!(
                "{host} sent a manifest of more than {MAX_DOCUMENT_BYTES} bytes"
            ))
        })?;
        let expected = digest.or(announced_digest(&response));
        let actual = manifest::digest_like(expected.unwrap_or_default(), &bytes);
        match expected {
            Some(expected) if expected != actual => Err(RegistryError::Transient(format!(
                "{host} sent a manifest that does not match digest {expected}"
            ))),
            _ => Ok(RawDocument { bytes, digest: actual }),
        }
    }

    /// Streams a blob, from `offset` if the registry supports that. The content is not verified.
    pub async fn blob(&self, digest: &str, offset: u64) -> Result<BlobChunks, RegistryError> {
        let range = HeaderValue::try_from(format!("bytes={offset}-")).ok().filter(|_| offset > 0);
        let headers = range.into_iter().map(|range| (RANGE, range)).collect();
        let response = self.get(&format!("blobs/{digest}"), &headers).await?;
        let starts_at_offset = offset == 0 || response.status() == StatusCode::PARTIAL_CONTENT;
        let host = self.host().to_owned();
        let stream = response.bytes_stream().map_err(move |error| http::interrupted(&host, error));
        Ok(BlobChunks { starts_at_offset, stream: stream.boxed() })
    }

    async fn get(&self, path: &str, headers: &HeaderMap) -> Result<Response, RegistryError> {
        let mut response = self.session.request(Method::GET, &self.with_query(path), headers).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let host = self.host();
        let status = response.status();
        let description = http::describe(&mut response).await;
        // Some registries send these error codes with other statuses than the specification's.
        let has_code = |code: &str| description.contains(&format!("\"{code}\""));
        let is_denied =
            matches!(status.as_u16(), 401 | 403) || has_code("UNAUTHORIZED") || has_code("DENIED");
        Err(if status == StatusCode::TOO_MANY_REQUESTS || has_code("TOOMANYREQUESTS") {
            let why =
                format!("{host} returned {description}; a login or a --registry-mirror may raise its limit");
            RegistryError::rate_limited(why, response.headers())
        } else if http::is_transient(&response) {
            RegistryError::retry_later(format!("{host} returned {description}"), response.headers())
        } else if is_denied {
            self.session.denied(&response, &description).await
        } else if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            RegistryError::Local(format!("the proxy for {host} requires a login; add it to the proxy's URL"))
        } else if let Some(digest) = path.strip_prefix("blobs/").filter(|_| status == StatusCode::NOT_FOUND) {
            RegistryError::Permanent(format!("{host} lacks the image's blob {digest}; push the image again"))
        } else if status == StatusCode::NOT_FOUND {
            RegistryError::Permanent(format!(
                "{host} has no image {}; check the name, or import a local image with `sandkeeper image import`",
                self.name
            ))
        } else {
            RegistryError::Permanent(format!("{host} refused the request with {description}"))
        })
    }
}

fn accepted() -> HeaderMap {
    ACCEPTED.into_iter().map(|kind| (ACCEPT, HeaderValue::from_static(kind))).collect()
}

fn announced_digest(response: &Response) -> Option<&str> {
    response.headers().get("docker-content-digest")?.to_str().ok().filter(|digest| !digest.is_empty())
}

fn plain_http(config: &RegistryConfig, host: &str) -> Option<&'static str> {
    config.plain_http.iter().any(|plain| plain == host).then_some("http")
}
