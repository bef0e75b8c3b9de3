//! Rewrites the headers on their way to the application and back.

use std::fmt;
use std::net::SocketAddr;

use axum::extract::ConnectInfo;
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, HOST, SET_COOKIE, TRANSFER_ENCODING,
    UPGRADE,
};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use hyper::upgrade::OnUpgrade;

use crate::error::ApiError;
use crate::request::auth::header;
use crate::request::host::{SANDBOX_ID_HEADER, SANDBOX_PORT_HEADER};

/// The cookie that holds a preview token. Over HTTPS it has the prefix `__Host-`.
pub(super) const COOKIE_NAME: &str = "sandkeeper_preview";
const FORWARDED_FOR: &str = "x-forwarded-for";
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Request headers that are meant for the gateway, or that a client could use to pose as it.
const NOT_FORWARDED: [&str; 5] = [SANDBOX_ID_HEADER, SANDBOX_PORT_HEADER, "expect", "forwarded", "x-real-ip"];

/// The origin that a client addressed.
pub(super) struct Origin {
    pub https: bool,
    authority: Authority,
    /// It belongs to the sandbox's port. Otherwise it is the gateway's, and headers name the port.
    pub is_own: bool,
}

impl Origin {
    pub(super) fn from_request(head: &Parts, https: bool, is_own: bool) -> Result<Self, ApiError> {
        let authority = head.uri.authority().cloned().or_else(|| header(&head.headers, "host")?.parse().ok());
        let authority = authority.filter(|authority: &Authority| !authority.as_str().contains('@'));
        let authority = authority.ok_or_else(|| ApiError::invalid("Host", "must be a host name"))?;
        Ok(Self { https, authority, is_own })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", scheme(self.https), self.authority)
    }
}

pub(super) fn scheme(https: bool) -> &'static str {
    if https { "https" } else { "http" }
}

/// The client's connection after the handshake, if the request opens a WebSocket. Other upgrades are ignored: after one to
/// HTTP/2, further requests would reach the application with their tokens.
pub(super) fn take_websocket_upgrade(head: &mut Parts) -> Option<OnUpgrade> {
    let is_websocket =
        header(&head.headers, "upgrade").is_some_and(|to| to.eq_ignore_ascii_case("websocket"));
    head.extensions.remove().filter(|_| is_websocket && head.method == Method::GET)
}

/// Converts a client's request to HTTP/1.1.
pub(super) fn for_application(head: &mut Parts, origin: &Origin, is_websocket: bool) {
    let peer = head.extensions.get::<ConnectInfo<SocketAddr>>().map(|peer| peer.0.ip().to_canonical());
    head.version = Version::HTTP_11;
    let headers = &mut head.headers;
    let is_chunked = headers.contains_key(TRANSFER_ENCODING);
    let earlier =
        headers.get_all(FORWARDED_FOR).iter().filter_map(|hop| hop.to_str().ok().map(str::to_owned));
    let hops = earlier.chain(peer.map(|peer| peer.to_string())).collect::<Vec<_>>().join(", ");

    remove_hop_by_hop(headers, is_websocket);
    retain(headers, |name, _| !NOT_FORWARDED.contains(&name) && !name.starts_with("x-forwarded-"));
    let set = [
        (HOST, origin.authority.as_str()),
        (TRANSFER_ENCODING, if is_chunked { "chunked" } else { "" }),
        (HeaderName::from_static(FORWARDED_FOR), hops.as_str()),
        (FORWARDED_HOST, origin.authority.as_str()),
        (FORWARDED_PROTO, scheme(origin.https)),
    ];
    for (name, value) in set {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes())
            && !value.is_empty()
        {
            headers.insert(name, value);
        }
    }
}

/// Keeps a response from affecting any origin but the sandbox's own.
pub(super) fn for_client(headers: &mut HeaderMap, origin: &Origin, is_websocket: bool) {
    remove_hop_by_hop(headers, is_websocket);
    // hyper has checked that repeated lengths, as in `5, 5`, are equal.
    let length = header(headers, CONTENT_LENGTH.as_str()).and_then(|list| list.split(',').next());
    if let Some(length) = length.and_then(|length| length.trim().parse::<u64>().ok()) {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    // It would clear the cookies of the whole site.
    headers.remove("clear-site-data");
    if origin.is_own {
        confine_cookies(headers);
    } else {
        const FOR_BROWSERS: [&str; 3] = ["set-cookie", "alt-svc", "strict-transport-security"];
        retain(headers, |name, _| !FOR_BROWSERS.contains(&name) && !name.starts_with("access-control-"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
}

/// Makes the application's cookies host-only, and drops one that has the name of the gateway's.
pub(super) fn confine_cookies(headers: &mut HeaderMap) {
    let is_domain = |attribute: &[u8]| split_pair(attribute).0.eq_ignore_ascii_case(b"domain");
    let confined = headers.get_all(SET_COOKIE).iter().filter_map(|cookie| {
        let mut parts = cookie.as_bytes().split(|byte| *byte == b';');
        let pair = parts.next().filter(|pair| own_cookie(pair).is_none())?;
        let kept: Vec<_> = [pair].into_iter().chain(parts.filter(|part| !is_domain(part))).collect();
        HeaderValue::from_bytes(&kept.join(&b';')).ok()
    });
    let confined: Vec<_> = confined.collect();
    headers.remove(SET_COOKIE);
    for cookie in confined {
        headers.append(SET_COOKIE, cookie);
    }
}

/// The value of `NAME=VALUE`, if it is the gateway's cookie.
pub(super) fn own_cookie(pair: &[u8]) -> Option<&[u8]> {
    let (name, value) = split_pair(pair);
    (name.strip_prefix(b"__Host-").unwrap_or(name) == COOKIE_NAME.as_bytes()).then_some(value)
}

fn split_pair(pair: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = pair.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

fn remove_hop_by_hop(headers: &mut HeaderMap, is_websocket: bool) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let lists = headers.get_all(CONNECTION).iter().filter_map(|list| list.to_str().ok());
    let named: Vec<_> = lists.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if is_websocket {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
}

/// Keeps the headers for which `keep` is true.
pub(super) fn retain(headers: &mut HeaderMap, keep: impl Fn(&str, &HeaderValue) -> bool) {
    let kept = headers.iter().filter(|(name, value)| keep(name.as_str(), value));
    *headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn returned(is_own: bool, headers: &[(&str, &str)]) -> Vec<String> {
        let pairs = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let mut headers: HeaderMap = pairs.collect();
        for_client(
            &mut headers,
            &Origin { https: true, authority: Authority::from_static("a"), is_own },
            false,
        );
        let mut lines: Vec<_> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        lines
    }

    #[test]
    fn a_response_affects_only_the_sandboxs_origin() {
        let headers = [
            ("set-cookie", "domain=1; DOMAIN =example.com; Path=/"),
            ("set-cookie", " __Host-sandkeeper_preview =x"),
            ("clear-site-data", "\"cookies\""),
            ("access-control-allow-origin", "*"),
            ("connection", "close, X-Hop"),
            ("x-hop", "1"),
            ("transfer-encoding", "chunked"),
            ("content-length", "5"),
        ];
        assert_eq!(
            returned(true, &headers),
            ["access-control-allow-origin: *", "set-cookie: domain=1; Path=/"]
        );
        assert_eq!(
            returned(false, &headers),
            ["cache-control: no-store", "content-security-policy: sandbox"]
        );
    }
}
