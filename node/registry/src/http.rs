//! HTTP for registries: proxies, TLS, redirects and bounded bodies.

use std::time::Duration;

use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::redirect::Policy;
use reqwest::{Client, Request, Response};
use sandkeeper_async::blocking;
use sandkeeper_system::causes::with_causes;
use sandkeeper_transport::tls::self_signed_servers;
use tokio::sync::OnceCell;
use url::{Host, Url};

use crate::error::RegistryError;

/// The timeouts for connecting and for each read.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The most redirects of one request.
const MAX_REDIRECTS: usize = 10;
/// The largest body of an error response that is read, in bytes.
const MAX_ERROR_BODY: usize = 64 * 1024;
/// How much of it appears in a message, in characters.
const MAX_QUOTED_CHARS: usize = 200;

/// A hint, because `sudo` and systemd drop the proxy variables.
const PROXY_HINT: &str = ". If this host uses a proxy, set HTTPS_PROXY in the agent's environment.";

/// The connections of one pull.
#[derive(Default)]
pub(crate) struct Http {
    loopback: OnceCell<Client>,
    remote: OnceCell<Client>,
}

impl Http {
    /// Sends a request and follows its redirects. Credentials do not follow to another scheme, host or port.
    pub(crate) async fn send(&self, mut request: Request) -> Result<Response, RegistryError> {
        let first = authority(request.url());
        for _ in 0..=MAX_REDIRECTS {
            let url = request.url().clone();
            let mut next = request.try_clone().expect("no request has a streaming body");
            let response = self.client(&url).await?.execute(request).await;
            let response = response.map_err(|error| unreachable(&url, error))?;
            let Some(target) = redirect_target(&response) else { return Ok(response) };
            if target.origin() != url.origin() {
                // Only a request for a token has a body, which contains the identity token.
                if next.body().is_some() {
                    let target = authority(&target);
                    return Err(RegistryError::Local(format!(
                        "{first} redirected the login to {target}, which must not get its credentials"
                    )));
                }
                next.headers_mut().remove(AUTHORIZATION);
            }
            *next.url_mut() = target;
            request = next;
        }
        Err(RegistryError::Transient(format!("{first} redirected more than {MAX_REDIRECTS} times")))
    }

    async fn client(&self, url: &Url) -> Result<&Client, RegistryError> {
        let loopback = is_loopback(url);
        let client = if loopback { &self.loopback } else { &self.remote };
        // Loading the trusted certificates reads files.
        client.get_or_try_init(|| blocking(move || new_client(loopback))).await
    }
}

fn new_client(loopback: bool) -> Result<Client, RegistryError> {
    let builder = Client::builder()
        .user_agent(format!("sandkeeper/{}", sandkeeper_proto::PRODUCT_VERSION))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(Policy::none());
    // A proxy would reach its own loopback. Plain HTTP is accepted here, so an unverified certificate is no weaker.
    let builder = if loopback {
        builder.no_proxy().tls_danger_accept_invalid_certs(true)
    } else if let Some(tls) = self_signed_servers() {
        builder.tls_backend_preconfigured(tls)
    } else {
        builder
    };
    builder.build().map_err(|error| {
        let why = with_causes(&error);
        RegistryError::Local(format!("cannot set up TLS: {why}; check this host's CA certificates"))
    })
}

fn redirect_target(response: &Response) -> Option<Url> {
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?;
    response.url().join(location.to_str().ok()?).ok()
}

fn unreachable(url: &Url, error: reqwest::Error) -> RegistryError {
    // A URL may contain a signature.
    let host = authority(url);
    let text = with_causes(&error.without_url());
    let has_proxy = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]
        .into_iter()
        .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    // A host that has sent a certificate is reachable.
    let proxy =
        if has_proxy || url.scheme() != "https" || text.contains("certificate") { "" } else { PROXY_HINT };
    if is_loopback(url) {
        RegistryError::Transient(format!("cannot reach {host}: {text}"))
    } else if text.contains("InvalidContentType") {
        RegistryError::Local(format!(
            "{host} does not support TLS; to use plain HTTP, start the agent with --plain-http {host}"
        ))
    } else if text.contains("Name or service not known") {
        RegistryError::Local(format!("cannot resolve host {host}; check the name{proxy}"))
    } else if text.contains("invalid peer certificate") {
        RegistryError::Local(format!(
            "cannot verify the certificate of {host}: {text}; to trust it or its authority, pass that file to \
             `sandkeeper setup` or `dev` as --trust-ca"
        ))
    } else {
        RegistryError::Transient(format!("cannot reach {host}: {text}{proxy}"))
    }
}

/// `host` or `host:port`.
pub(crate) fn authority(url: &Url) -> String {
    url[url::Position::BeforeHost..url::Position::AfterPort].to_owned()
}

/// Whether `url` is on this host.
pub(crate) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

/// The error for a body that broke off.
pub(crate) fn interrupted(host: &str, error: reqwest::Error) -> RegistryError {
    let why = with_causes(&error.without_url());
    RegistryError::Transient(format!("the download from {host} was interrupted: {why}"))
}

/// Reads a body. `None`: it has more than `limit` bytes.
pub(crate) async fn body(response: &mut Response, limit: usize) -> Result<Option<Vec<u8>>, RegistryError> {
    let host = authority(response.url());
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| interrupted(&host, error))? {
        if body.len() + chunk.len() > limit {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body))
}

/// The status of a failed request and the start of its body, on one line.
pub(crate) async fn describe(response: &mut Response) -> String {
    let body = body(response, MAX_ERROR_BODY).await.ok().flatten().unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    // The signature in a download's URL may be quoted, as S3 does in the details after its message.
    let text = text.split_inclusive("</Message>").next().unwrap_or_default();
    let text: String =
        text.trim().chars().take(MAX_QUOTED_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect();
    format!("status {} {text}", response.status()).trim_end().to_owned()
}

/// Whether the same request may succeed later.
pub(crate) fn is_transient(response: &Response) -> bool {
    matches!(response.status().as_u16(), 408 | 429 | 500..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_is_loopback() {
        for (host, loopback) in [
            ("localhost", true),
            ("LOCALHOST:5000", true),
            ("127.0.0.1:5000", true),
            ("127.3.2.1", true),
            ("[::1]:5000", true),
            ("localhost.example.com", false),
            ("127.0.0.1.example.com", false),
            ("10.0.0.1:5000", false),
        ] {
            assert_eq!(is_loopback(&format!("https://{host}").parse().unwrap()), loopback, "{host}");
        }
    }
}
