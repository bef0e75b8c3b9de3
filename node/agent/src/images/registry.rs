//! A registry client for one image.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use oci_client::client::{BlobResponse, ClientConfig, ClientProtocol, SizedStream};
use oci_client::errors::{OciDistributionError, OciError, OciErrorCode};
use oci_client::secrets::RegistryAuth;

use super::manifest::ACCEPTED;
use super::{ImageName, credentials};
use crate::causes::with_causes;

/// The timeouts for connecting and for each read.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings for access to registries.
#[derive(Clone, Debug, Default)]
pub struct RegistryConfig {
    /// A Docker config file with credentials. `None`: the file that `docker login` writes.
    pub credentials: Option<PathBuf>,
    /// Registries (`host` or `host:port`) that use plain HTTP. Loopback registries always do.
    pub plain_http: Vec<String>,
}

/// Why a request to a registry failed.
#[derive(Debug)]
pub(super) enum RegistryError {
    /// A retry cannot succeed. The text says what to do.
    Permanent(String),
    /// Access was denied. This also covers a failure of the token service, which `oci-client` hides by continuing
    /// without a token.
    Unauthorized(String),
    /// A retry may succeed.
    Transient(String),
    /// A retry from this host cannot succeed, but another host may.
    Local(String),
}

/// A registry client for one image.
pub(super) struct Registry {
    client: oci_client::Client,
    auth: RegistryAuth,
    name: ImageName,
}

/// The chunks of a blob.
pub(super) struct Pieces {
    /// The stream starts at the requested offset. Otherwise it starts at 0.
    pub(super) continued: bool,
    pub(super) stream: BoxStream<'static, std::io::Result<Bytes>>,
}

impl Registry {
    /// Creates the client without connecting.
    pub(super) async fn new(name: &ImageName, config: &RegistryConfig) -> Result<Self, RegistryError> {
        // The TLS provider is process-wide. One that is already installed is fine.
        #[expect(
            deprecated,
            reason = "what also withstands quantum computers takes minutes and cmake to build"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let registry = name.registry();
        let plain = is_loopback(registry) || config.plain_http.iter().any(|plain| plain == registry);
        let protocol = if plain { ClientProtocol::Http } else { ClientProtocol::Https };
        let (asked, file) = (registry.to_owned(), config.credentials.clone());
        let found = tokio::task::spawn_blocking(move || credentials::find(&asked, file.as_deref())).await;
        let auth = found
            .map_err(|error| RegistryError::Transient(error.to_string()))?
            .map_err(RegistryError::Local)?;
        let client = oci_client::Client::try_from(ClientConfig {
            protocol,
            connect_timeout: Some(CONNECT_TIMEOUT),
            read_timeout: Some(READ_TIMEOUT),
            user_agent: concat!("sandkeeper/", env!("CARGO_PKG_VERSION")),
            ..ClientConfig::default()
        });
        let client = client.map_err(|error| RegistryError::Permanent(with_causes(&error)))?;
        client.store_auth_if_needed(name.reference().resolve_registry(), &auth).await;
        Ok(Self { client, auth, name: name.clone() })
    }

    /// Downloads an index or manifest of the image's repository. Returns it with its verified digest.
    pub(super) async fn document(&self, name: &ImageName) -> Result<(Bytes, String), RegistryError> {
        let pulled = self.client.pull_manifest_raw(name.reference(), &self.auth, &ACCEPTED).await;
        pulled.map_err(|error| self.registry_error(&error))
    }

    /// Streams a blob, from `offset` if the registry supports that. The content is not verified.
    pub(super) async fn blob(&self, digest: &str, offset: u64) -> Result<Pieces, RegistryError> {
        let response =
            self.client.pull_blob_stream_partial(self.name.reference(), digest, offset, None).await;
        let (continued, SizedStream { stream, .. }) =
            match response.map_err(|error| self.registry_error(&error))? {
                BlobResponse::Partial(stream) => (true, stream),
                BlobResponse::Full(stream) => (offset == 0, stream),
            };
        Ok(Pieces { continued, stream: stream.boxed() })
    }

    fn registry_error(&self, error: &OciDistributionError) -> RegistryError {
        let registry = self.name.registry();
        let codes: &[OciError] = match error {
            OciDistributionError::RegistryError { envelope, .. } => &envelope.errors,
            _ => &[],
        };
        let has_code = |code: OciErrorCode| codes.iter().any(|error| error.code == code);
        match error {
            OciDistributionError::UnauthorizedError { .. }
            | OciDistributionError::AuthenticationFailure(_)
            | OciDistributionError::ServerError { code: 401 | 403, .. } => self.unauthorized(),
            _ if has_code(OciErrorCode::Unauthorized) || has_code(OciErrorCode::Denied) => {
                self.unauthorized()
            }
            _ if has_code(OciErrorCode::Toomanyrequests) => {
                RegistryError::Transient(format!("{registry} is rate limiting requests"))
            }
            OciDistributionError::ServerError { code: 404, .. } => self.unknown(),
            OciDistributionError::RegistryError { .. }
                if [
                    OciErrorCode::ManifestUnknown,
                    OciErrorCode::NameUnknown,
                    OciErrorCode::NotFound,
                    OciErrorCode::BlobUnknown,
                    OciErrorCode::ManifestBlobUnknown,
                ]
                .into_iter()
                .any(has_code) =>
            {
                self.unknown()
            }
            OciDistributionError::ServerError { code, message, .. } if *code >= 500 || *code == 429 => {
                let message: String = message.chars().take(200).collect();
                RegistryError::Transient(format!("{registry} returned status {code} {}", message.trim()))
            }
            OciDistributionError::RequestError(_) | OciDistributionError::IoError(_) => {
                self.unreachable(error)
            }
            OciDistributionError::DigestError(_) => RegistryError::Transient(format!(
                "{registry} sent content that does not match its digest: {error}"
            )),
            error => {
                RegistryError::Permanent(format!("{registry} refused the request: {}", with_causes(error)))
            }
        }
    }

    fn unknown(&self) -> RegistryError {
        RegistryError::Permanent(format!(
            "{} has no image {}; check the name, or import a local image with `sandkeeper agent image \
             import` on the agent's host",
            self.name.registry(),
            self.name
        ))
    }

    fn unauthorized(&self) -> RegistryError {
        let registry = self.name.registry();
        RegistryError::Unauthorized(match &self.auth {
            RegistryAuth::Anonymous => format!(
                "{registry} requires a login, or the image does not exist; run `docker login \
                 {registry}` as the agent's user on the agent's host, or set --registry-config"
            ),
            RegistryAuth::Basic(user, _) => {
                format!(
                    "{registry} denied access to user {user:?}; check the password and the user's \
                     permissions"
                )
            }
            RegistryAuth::Bearer(_) => format!("{registry} rejected the token"),
        })
    }

    fn unreachable(&self, error: &OciDistributionError) -> RegistryError {
        let (registry, text) = (self.name.registry(), with_causes(error));
        if text.contains("InvalidContentType") {
            return RegistryError::Permanent(format!(
                "{registry} does not support TLS; to use plain HTTP, start the agent with \
                 --plain-http {registry}"
            ));
        }
        if text.contains("Name or service not known") {
            return RegistryError::Local(format!("cannot resolve host {registry}; check the name. {PROXY}"));
        }
        RegistryError::Transient(format!("cannot reach {registry}: {text}. {PROXY}"))
    }
}

/// A hint, because `sudo` and systemd drop the proxy variables.
const PROXY: &str = "If this host uses a proxy, set HTTPS_PROXY in the agent's environment.";

/// Whether the registry is on this host, where plain HTTP is safe.
fn is_loopback(registry: &str) -> bool {
    let host = match registry.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => registry.split(':').next().unwrap_or_default(),
    };
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_is_loopback() {
        for (registry, loopback) in [
            ("localhost", true),
            ("localhost:5000", true),
            ("127.0.0.1:5000", true),
            ("127.3.2.1", true),
            ("[::1]:5000", true),
            ("localhost.example.com", false),
            ("10.0.0.1:5000", false),
            ("docker.io", false),
        ] {
            assert_eq!(is_loopback(registry), loopback, "{registry}");
        }
    }
}
