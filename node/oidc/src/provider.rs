//! Reaches a provider, and reads its metadata and keys. Nothing that it sends is trusted to be small or printable.

use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use oauth2::{HttpRequest, HttpResponse};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, Response, StatusCode, Url};
use sandkeeper_redaction::text;
use serde::Deserialize;

use crate::jwt::KeySet;

/// The time for one request. A sign-in that needs the metadata and the keys then fits into a call's default deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The largest response. A set of keys with their certificates has some ten thousand bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// The most of a provider's own text that an error repeats.
const MAX_QUOTED_BYTES: usize = 300;

/// A provider cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProviderError {
    /// It did not respond, or not as a provider does. Another attempt may succeed.
    #[error("cannot reach the identity provider at {url}: {why}")]
    Unreachable {
        /// What was requested.
        url: String,
        /// The cause.
        why: String,
    },
    /// It has declined a request.
    #[error("the identity provider refused the sign-in: {0}")]
    Refused(String),
    /// Its settings do not fit.
    #[error("the identity provider cannot be used: {0}")]
    Unsuitable(String),
}

impl ProviderError {
    pub(crate) fn unreachable(url: impl Display, why: impl Display) -> Self {
        Self::Unreachable { url: quoted(&url.to_string()), why: quoted(&why.to_string()) }
    }
}

/// Makes a provider's text safe to print.
pub(crate) fn quoted(foreign: &str) -> String {
    text::escape_line(&text::error_within(foreign, MAX_QUOTED_BYTES)).into_owned()
}

/// The provider's discovery document.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Metadata {
    issuer: String,
    jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
}

/// An HTTP client for one provider. It honours `HTTPS_PROXY`, and trusts the system's CAs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Connection {
    issuer: String,
    is_loopback: bool,
    client: Client,
}

impl Connection {
    /// `issuer` is the provider's URL, and `ca` has further CA certificates in PEM, or is empty.
    pub async fn new(issuer: &str, ca: &str) -> Result<Self, ProviderError> {
        let url = Url::parse(issuer).ok().filter(|_| is_secure_url(issuer));
        let url =
            url.ok_or_else(|| ProviderError::Unsuitable("its URL must begin with https://".to_owned()))?;
        let is_loopback = is_loopback(&url);
        // A redirect could carry a code or a refresh token to another host.
        let mut builder = Client::builder()
            .redirect(Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .user_agent(format!("sandkeeper/{}", sandkeeper_proto::PRODUCT_VERSION));
        if is_loopback {
            builder = builder.no_proxy();
        }
        let extra = Certificate::from_pem_bundle(ca.as_bytes()).unwrap_or_default();
        // Plain HTTP must work on a host that has no CA certificates.
        builder = if url.scheme() == "http" {
            builder.tls_certs_only(extra)
        } else {
            builder.tls_certs_merge(extra)
        };
        // This reads the system's certificates from the disk.
        let built = tokio::task::spawn_blocking(move || builder.build()).await;
        let client = built.map_err(|error| ProviderError::unreachable(issuer, error))?;
        let client = client.map_err(|error| ProviderError::unreachable(issuer, root_cause(&error)))?;
        Ok(Self { issuer: issuer.to_owned(), is_loopback, client })
    }

    pub(crate) async fn metadata(&self) -> Result<Metadata, ProviderError> {
        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let metadata: Metadata = serde_json::from_slice(&self.get(&url).await?).map_err(|error| {
            ProviderError::unreachable(&url, format!("it sent no discovery document: {error}"))
        })?;
        if metadata.issuer != self.issuer {
            return Err(ProviderError::Unsuitable(format!(
                "it calls itself {}; the issuer's URL must be exactly that",
                quoted(&metadata.issuer)
            )));
        }
        Ok(metadata)
    }

    /// Fetches the provider's current keys.
    pub async fn keys(&self) -> Result<KeySet, ProviderError> {
        let url = self.endpoint(Some(&self.metadata().await?.jwks_uri), "keys")?;
        let body = self.get(url.as_str()).await?;
        KeySet::parse(&String::from_utf8_lossy(&body))
            .map_err(|error| ProviderError::Unsuitable(format!("its set of keys {error}")))
    }

    /// Checks an address from the metadata. A remote provider must not direct requests to this host.
    pub(crate) fn endpoint(&self, address: Option<&String>, purpose: &str) -> Result<Url, ProviderError> {
        let address =
            address.ok_or_else(|| ProviderError::Unsuitable(format!("it has no endpoint for {purpose}")))?;
        let is_allowed = |url: &Url| is_secure_url(address) && (self.is_loopback || !is_loopback(url));
        Url::parse(address).ok().filter(is_allowed).ok_or_else(|| {
            ProviderError::Unsuitable(format!(
                "its endpoint for {purpose} is no remote HTTPS URL: {}",
                quoted(address)
            ))
        })
    }

    async fn get(&self, url: &str) -> Result<Vec<u8>, ProviderError> {
        let sent = self.client.get(url).send().await;
        let response = sent.map_err(|error| ProviderError::unreachable(url, root_cause(&error)))?;
        if !response.status().is_success() {
            return Err(ProviderError::unreachable(url, format!("HTTP status {}", response.status())));
        }
        read_body(response).await
    }

    /// Sends a request for the OAuth library.
    pub(crate) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, ProviderError> {
        let url = request.uri().to_string();
        let failed = |error: reqwest::Error| ProviderError::unreachable(&url, root_cause(&error));
        let response = self.client.execute(request.try_into().map_err(failed)?).await.map_err(failed)?;
        let is_busy =
            matches!(response.status(), StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
        if is_busy || response.status().is_server_error() {
            return Err(ProviderError::unreachable(url, format!("HTTP status {}", response.status())));
        }
        let mut converted = HttpResponse::default();
        *converted.status_mut() = response.status();
        converted.headers_mut().clone_from(response.headers());
        *converted.body_mut() = read_body(response).await?;
        Ok(converted)
    }
}

async fn read_body(mut response: Response) -> Result<Vec<u8>, ProviderError> {
    let url = response.url().clone();
    let mut body = Vec::new();
    while let Some(chunk) =
        response.chunk().await.map_err(|error| ProviderError::unreachable(&url, root_cause(&error)))?
    {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(ProviderError::unreachable(url, "its response exceeds the limit of 1 MiB"));
        }
    }
    Ok(body)
}

/// The outer messages only repeat the URL.
fn root_cause(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
}

/// Whether a URL has no credentials, and uses HTTPS, or HTTP to a loopback address.
pub fn is_secure_url(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| {
        let is_protected = url.scheme() == "https" || (url.scheme() == "http" && is_loopback(&url));
        is_protected && url.username().is_empty() && url.password().is_none()
    })
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost"
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Checks the CA certificates for [`Connection::new`].
pub fn check_ca(ca: &str) -> Result<(), &'static str> {
    // The cluster shows them to anybody.
    if ca.contains("PRIVATE KEY") {
        return Err("must not contain a private key");
    }
    let has_certificate = Certificate::from_pem_bundle(ca.as_bytes()).is_ok_and(|found| !found.is_empty());
    if ca.is_empty() || has_certificate { Ok(()) } else { Err("must be certificates in PEM") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_only_for_loopback() {
        for url in
            ["https://id.example/realms/a", "http://127.0.0.1:80", "http://[::1]/", "http://localhost:1"]
        {
            assert!(is_secure_url(url), "{url}");
        }
        for url in
            ["http://id.example", "http://localhost.example", "https://a:b@id.example", "file:///a", "id"]
        {
            assert!(!is_secure_url(url), "{url}");
        }
    }

    #[tokio::test]
    async fn a_remote_provider_cannot_name_local_endpoints() {
        let remote = Connection::new("https://id.example", "").await.unwrap();
        let check = |address: &str| remote.endpoint(Some(&address.to_owned()), "keys").is_ok();
        assert!(check("https://keys.example/jwks"));
        assert!(
            !check("http://127.0.0.1/jwks") && !check("https://localhost/") && !check("javascript:alert(1)")
        );
    }
}
