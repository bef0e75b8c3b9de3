//! Takes the tokens out of a request, so that the application never sees one.

use axum::http::header::{CACHE_CONTROL, COOKIE, LOCATION, ORIGIN, REFERRER_POLICY, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use sandkeeper_redaction::E2B_KEY_PREFIX;
use sandkeeper_vocabulary::tokens::{self, API_PREFIX};

use super::headers::{self, COOKIE_NAME, Origin};
use super::sharing::Sender;
use crate::error::ApiError;
use crate::request::auth::{API_KEY, bearer_token, header};

/// The header for a preview token, as E2B names it.
pub(crate) const TOKEN_HEADER: &str = "e2b-traffic-access-token";
/// The query parameter for a preview token.
pub(super) const LINK_PARAMETER: &str = "sandkeeper_token";
pub(super) const CLUSTER_TOKEN_PREFIXES: [&str; 2] = [API_PREFIX, E2B_KEY_PREFIX];
/// No token is shorter.
const SHORTEST_TOKEN: usize = 32;

/// The tokens that a request carried. None of them is verified yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Credentials {
    pub link: Option<String>,
    pub headers: Vec<String>,
    /// A browser sends several if a page of another sandbox has set one for the parent domain.
    pub cookies: Vec<String>,
    /// A page of another origin made the browser send the request. The cookies then prove nothing.
    pub is_cross_origin: bool,
}

impl Credentials {
    /// Removes the tokens from a request, and leaves its target as a path and a query.
    pub(super) fn take(head: &mut Parts, origin: &Origin) -> Result<Self, ApiError> {
        let in_token_headers =
            [TOKEN_HEADER, "x-access-token", API_KEY].map(|name| header(&head.headers, name));
        let presented = in_token_headers.into_iter().chain([bearer_token(&head.headers)]).flatten();
        let headers = presented.filter(|token| has_token(token.as_bytes())).map(str::to_owned).collect();
        let is_cross_origin = is_cross_origin(head, origin);
        let mut cookies = take_cookies(&mut head.headers);
        // The gateway sets its cookie only on a preview's own origin. On the gateway's origin, where headers name the
        // sandbox, a cookie proves nothing.
        if !origin.is_own {
            cookies.clear();
        }
        headers::retain(&mut head.headers, |name, value| {
            name != TOKEN_HEADER && !has_token(value.as_bytes())
        });
        Ok(Self { link: take_link(&mut head.uri)?, headers, cookies, is_cross_origin })
    }
}

/// Sets the cookie, and redirects to the address without the token.
pub(super) fn exchange_for_cookie(token: &str, origin: &Origin, target: &Uri, sender: &Sender) -> Response {
    // Browsers accept a cookie with this prefix only from the host itself.
    let prefix = if origin.https { "__Host-" } else { "" };
    let scope = match sender {
        // Browsers keep no other cookie in another site's frame. They keep this one only for that site.
        Sender::Embedder => "None; Secure; Partitioned",
        _ if origin.https => "Lax; Secure",
        _ => "Lax",
    };
    // The next request must still show that it comes from a listed page.
    let referrer = if *sender == Sender::Other { "no-referrer" } else { "origin" };
    let headers = [
        (SET_COOKIE, format!("{prefix}{COOKIE_NAME}={token}; Path=/; HttpOnly; SameSite={scope}")),
        // The address is absolute, because a path that begins with `//` would lead to another host.
        (LOCATION, format!("{origin}{target}")),
        (CACHE_CONTROL, "no-store".to_owned()),
        (REFERRER_POLICY, referrer.to_owned()),
    ];
    (StatusCode::SEE_OTHER, headers).into_response()
}

/// Whether a word of the text has the form of a token, valid or not.
fn has_token(text: &[u8]) -> bool {
    text.split(|byte| !byte.is_ascii_alphanumeric() && !b"-_".contains(byte)).any(|word| {
        word.len() >= SHORTEST_TOKEN
            && tokens::PREFIXES
                .iter()
                .chain(&[E2B_KEY_PREFIX])
                .any(|prefix| word.starts_with(prefix.as_bytes()))
    })
}

/// Previews are subdomains of one site, so `SameSite` does not separate them. Following a link is allowed. Browsers send
/// no `Sec-Fetch-Site` over plain HTTP, and some send none for a WebSocket.
fn is_cross_origin(head: &Parts, origin: &Origin) -> bool {
    match header(&head.headers, "sec-fetch-site") {
        Some("same-origin" | "none") => false,
        Some(_) => head.method != Method::GET || header(&head.headers, "sec-fetch-dest") != Some("document"),
        None => head.headers.get(ORIGIN).is_some_and(|from| *from != origin.to_string()),
    }
}

/// Returns the values of the gateway's cookie. The other cookies are joined in one header, as HTTP/1.1 requires.
fn take_cookies(headers: &mut HeaderMap) -> Vec<String> {
    let mut ours = Vec::new();
    let mut others = Vec::new();
    let lists = headers.get_all(COOKIE).iter();
    for cookie in lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii) {
        match headers::own_cookie(cookie) {
            Some(value) => ours.push(String::from_utf8_lossy(value).into_owned()),
            None if cookie.is_empty() || has_token(cookie) => {}
            None => others.push(cookie),
        }
    }
    match HeaderValue::from_bytes(&others.join(b"; ".as_slice())) {
        Ok(joined) if !joined.is_empty() => headers.insert(COOKIE, joined),
        _ => headers.remove(COOKIE),
    };
    ours
}

/// Removes the link's parameter. The others keep their order and encoding.
fn take_link(uri: &mut Uri) -> Result<Option<String>, ApiError> {
    let mut link = None;
    let mut others = Vec::new();
    for pair in uri.query().into_iter().flat_map(|query| query.split('&')) {
        match pair.split_once('=') {
            Some((LINK_PARAMETER, token)) => link = Some(token.to_owned()),
            _ => others.push(pair),
        }
    }
    let target = format!("{}{}{}", uri.path(), if others.is_empty() { "" } else { "?" }, others.join("&"));
    let parsed = target.parse().ok().filter(|_| target.starts_with('/'));
    *uri = parsed.ok_or_else(|| ApiError::invalid("path", "must begin with /"))?;
    Ok(link)
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;
    use crate::tokens::signing::{Issuer, Purpose, SigningKey};

    const TOKEN: &str = "skp_0123456789012345678901234567890123456789";

    fn taken(method: &str, target: &str, headers: &[(&str, &str)]) -> (Credentials, Parts) {
        let mut request = Request::builder().method(method).uri(target).header("host", "80-a.example.com");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let origin = Origin::from_request(&head, true, true).unwrap();
        (Credentials::take(&mut head, &origin).unwrap(), head)
    }

    #[test]
    fn tokens_are_removed_and_the_applications_credentials_stay() {
        let ours = format!("a=1; __Host-{COOKIE_NAME}={TOKEN}");
        let copied = format!("b={TOKEN};c=2");
        let referer = format!("https://example.com/?{LINK_PARAMETER}={TOKEN}");
        let jwt = format!("Bearer a.b{TOKEN}.c");
        let headers = [
            ("cookie", ours.as_str()),
            ("cookie", &copied),
            ("referer", &referer),
            ("x-api-key", TOKEN),
            ("authorization", &jwt),
            (TOKEN_HEADER, "mistyped"),
        ];
        let (credentials, head) = taken("GET", &format!("/p?x=%20&{LINK_PARAMETER}=t&y"), &headers);
        let link = Some("t".to_owned());
        let tokens = vec![TOKEN.to_owned()];
        assert_eq!(
            credentials,
            Credentials { link, headers: tokens.clone(), cookies: tokens, is_cross_origin: false }
        );
        assert_eq!(head.uri, "/p?x=%20&y");
        assert_eq!(head.headers["cookie"], "a=1; c=2");
        assert_eq!(head.headers["authorization"], jwt);
        assert_eq!(head.headers.len(), 3, "{:?}", head.headers);
    }

    #[test]
    fn every_kind_of_issued_token_is_removed() {
        let key = SigningKey::from_secret(b"one");
        for purpose in [Purpose::Sandbox, Purpose::Preview, Purpose::Volume, Purpose::BuildFiles] {
            let token = key.sign(purpose, "a", &Issuer::new("00ff", &[]));
            let referer = format!("https://example.com/upload?signature={token}");
            let cookie = format!("copied={token}");
            let (_, head) = taken("GET", "/", &[("referer", &referer), ("cookie", &cookie)]);
            assert_eq!(head.headers.keys().collect::<Vec<_>>(), ["host"], "{purpose:?}");
        }
    }

    #[test]
    fn another_origin_may_only_link_to_a_preview() {
        let is_cross = |method, headers: &[(&str, &str)]| taken(method, "/", headers).0.is_cross_origin;
        let sibling = |destination| [("sec-fetch-site", "same-site"), ("sec-fetch-dest", destination)];
        assert!(!is_cross("GET", &sibling("document")));
        assert!(is_cross("POST", &sibling("document")));
        assert!(is_cross("GET", &sibling("iframe")));
        assert!(is_cross("GET", &sibling("empty")));
        assert!(is_cross("GET", &[("origin", "https://80-b.example.com")]));
        assert!(is_cross("POST", &[("origin", "null")]));
        assert!(!is_cross("POST", &[("origin", "https://80-a.example.com")]));
        assert!(!is_cross("POST", &[("origin", "null"), ("sec-fetch-site", "same-origin")]));
    }

    #[test]
    fn fuzz_preview_cookies() {
        let sample = format!("a=1; {COOKIE_NAME}={TOKEN}; Domain=example.com").into_bytes();
        test_fuzz::fuzz!("preview cookies", vec![sample], |bytes: &[u8]| {
            let Ok(value) = HeaderValue::from_bytes(bytes) else { return false };
            let mut map = HeaderMap::from_iter([(COOKIE, value.clone()), (SET_COOKIE, value)]);
            take_cookies(&mut map);
            assert!(!map.get(COOKIE).is_some_and(|rest| has_token(rest.as_bytes())));
            headers::confine_cookies(&mut map);
            true
        });
    }
}
