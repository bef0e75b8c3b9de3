//! Finds the sandbox that a request is addressed to, by host name or by header.

use axum::http::header::HOST;
use axum::http::{HeaderMap, Uri};
use sandkeeper_vocabulary::ports::ENVD_PORT;

use crate::error::ApiError;
use crate::request::auth::header;

pub(crate) const SANDBOX_ID_HEADER: &str = "e2b-sandbox-id";
pub(crate) const SANDBOX_PORT_HEADER: &str = "e2b-sandbox-port";

/// A port of a sandbox. The router adds it to the extensions of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Addressed {
    pub sandbox_id: String,
    pub port: u16,
    /// The host name is the sandbox's own, so that a browser gives its pages an origin of their own.
    pub by_host: bool,
}

impl Addressed {
    /// None: the request is for the gateway itself. The host name takes precedence, so that a sandbox's origin never serves
    /// anything else.
    pub(crate) fn from_request(
        uri: &Uri,
        headers: &HeaderMap,
        domain: Option<&str>,
    ) -> Result<Option<Self>, ApiError> {
        let host = uri.host().or_else(|| header(headers, HOST.as_str())).unwrap_or_default();
        if let Some(addressed) = domain.and_then(|domain| Self::by_host(host, domain)) {
            return Ok(Some(addressed));
        }
        let Some(sandbox_id) = headers.get(SANDBOX_ID_HEADER) else { return Ok(None) };
        let sandbox_id = sandbox_id.to_str().ok().filter(|id| is_sandbox_id(id));
        let sandbox_id =
            sandbox_id.ok_or_else(|| ApiError::invalid("E2b-Sandbox-Id", "is not a sandbox id"))?;
        let port = header(headers, SANDBOX_PORT_HEADER).map_or(Some(ENVD_PORT), port);
        let port = port.ok_or_else(|| ApiError::invalid("E2b-Sandbox-Port", "must be from 1 to 65535"))?;
        // Python's SDKs from 2.7 to 2.26 send these headers with `connect` too. The daemon has no such path.
        if port == ENVD_PORT && uri.path().starts_with("/sandboxes/") {
            return Ok(None);
        }
        Ok(Some(Self { sandbox_id: sandbox_id.to_owned(), port, by_host: false }))
    }

    fn by_host(host: &str, domain: &str) -> Option<Self> {
        let host = without_port(host).trim_end_matches('.').to_ascii_lowercase();
        let (label, parent) = host.split_once('.')?;
        let (number, sandbox_id) = label.split_once('-')?;
        let port = port(number).filter(|_| parent == without_port(domain) && is_sandbox_id(sandbox_id))?;
        Some(Self { sandbox_id: sandbox_id.to_owned(), port, by_host: true })
    }
}

fn without_port(host: &str) -> &str {
    host.split_once(':').map_or(host, |(name, _)| name)
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}

/// Whether the text can be a sandbox id. The cluster knows the exact forms.
fn is_sandbox_id(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addressed(headers: &[(&'static str, &str)]) -> Option<(String, u16, bool)> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let found =
            Addressed::from_request(&Uri::from_static("/"), &headers.collect(), Some("example.com:7603"))
                .unwrap();
        found.map(|found| (found.sandbox_id, found.port, found.by_host))
    }

    #[test]
    fn the_host_name_takes_precedence_over_headers() {
        assert_eq!(addressed(&[("host", "api.example.com")]), None);
        assert_eq!(addressed(&[("host", "80-a.example.com.evil")]), None);
        assert_eq!(addressed(&[(SANDBOX_ID_HEADER, "b")]), Some(("b".into(), ENVD_PORT, false)));
        let both = [("host", "80-A-1.Example.com.:443"), (SANDBOX_ID_HEADER, "b")];
        assert_eq!(addressed(&both), Some(("a-1".into(), 80, true)));
    }
}
