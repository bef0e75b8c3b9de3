//! Presents another `Host` to a sandbox's servers, because development servers refuse one that is not local.
//!
//! Architecture invariant: only the preview's own origin becomes the presented one. A request from any other origin never
//! looks like one from the server's own pages.

use axum::http::header::{HOST, LOCATION, ORIGIN, REFERER};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use sandkeeper_syntax::preview_host;
use url::{Position, Url};

use super::headers::{FORWARDED_HOST, FORWARDED_PROTO, Origin};
use super::sharing::Sender;

/// The label with the host that a sandbox's previews present, such as `localhost` or `localhost:${PORT}`.
pub const PREVIEW_HOST_LABEL: &str = sandkeeper_vocabulary::labels::PREVIEW_HOST;

/// Checks a value of [`PREVIEW_HOST_LABEL`].
///
/// # Errors
/// What the value must be.
pub fn check_preview_host(value: &str) -> Result<(), &'static str> {
    preview_host::check(value)
}

/// The host that one port's server sees.
pub(super) struct LocalHost {
    host: HeaderValue,
    /// The address of the server's own pages, as the server sees it.
    url: Url,
}

impl LocalHost {
    pub(super) fn new(label: &str, port: u16) -> Result<Self, &'static str> {
        let url = preview_host::parse(label, port)?;
        let host = HeaderValue::from_str(&preview_host::for_port(label, port))
            .map_err(|_| preview_host::EXPECTED)?;
        Ok(Self { host, url })
    }

    /// Rewrites the headers that [`super::headers::for_application`] has prepared.
    pub(super) fn present(&self, headers: &mut HeaderMap, origin: &Origin, sender: &Sender) {
        headers.insert(HOST, self.host.clone());
        // The gateway's own origin is the console's.
        let own = Url::parse(&origin.to_string()).ok().filter(|_| origin.is_own).map(|url| url.origin());
        let local = self.url.origin().ascii_serialization();
        for name in [ORIGIN, REFERER] {
            let Some(page) = only_url(headers, &name) else { continue };
            if Some(page.origin()) == own {
                if name == ORIGIN {
                    set(headers, ORIGIN, &local);
                    // Some servers compare the origin with these instead of `Host`.
                    headers.insert(FORWARDED_HOST, self.host.clone());
                    set(headers, FORWARDED_PROTO, "http");
                } else {
                    set(headers, REFERER, &format!("{local}{}", &page[Position::BeforePath..]));
                }
            } else if page.host() == self.url.host() && *sender == Sender::Other {
                // A page on the visitor's own machine would pass for one of the server.
                if name == ORIGIN {
                    set(headers, ORIGIN, "null");
                } else {
                    headers.remove(REFERER);
                }
            }
        }
    }

    /// Points a redirect to the presented host at the address that the client uses.
    pub(super) fn redirect(&self, headers: &mut HeaderMap, origin: &Origin) {
        let Some(target) = only_url(headers, &LOCATION) else { return };
        // A server may take the scheme from `X-Forwarded-Proto`.
        let is_local = matches!(target.scheme(), "http" | "https")
            && target.host() == self.url.host()
            && target.port() == self.url.port();
        if is_local {
            set(headers, LOCATION, &format!("{origin}{}", &target[Position::BeforePath..]));
        }
    }
}

/// The header's value, if it is an absolute URL. Repeats of the header are removed.
fn only_url(headers: &mut HeaderMap, name: &HeaderName) -> Option<Url> {
    let value = headers.get(name)?.clone();
    headers.insert(name, value.clone());
    Url::parse(value.to_str().ok()?).ok()
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn origin(is_own: bool) -> Origin {
        let (head, ()) = Request::get("/").header(HOST, "5173-a.example.com").body(()).unwrap().into_parts();
        Origin::from_request(&head, true, is_own).unwrap()
    }

    fn local() -> LocalHost {
        LocalHost::new("localhost:${PORT}", 5173).unwrap()
    }

    /// What the server sees in the header.
    fn presented(name: HeaderName, value: &'static str, is_own: bool, sender: &Sender) -> Option<String> {
        let mut headers = HeaderMap::from_iter([(name.clone(), HeaderValue::from_static(value))]);
        local().present(&mut headers, &origin(is_own), sender);
        assert_eq!(headers[HOST], "localhost:5173");
        headers.get(name).map(|value| value.to_str().unwrap().to_owned())
    }

    #[test]
    fn a_value_is_a_host_with_an_optional_port() {
        for good in ["localhost", "localhost:${PORT}", "127.0.0.1:80", "[::1]:${PORT}", "${PORT}.app.test"] {
            assert_eq!(check_preview_host(good), Ok(()), "{good}");
        }
        for bad in
            ["", ":80", "localhost:", "a:0", "a:65536", "http://a", "a/b", "me@a", "a b", "a\r\nb", "${port}"]
        {
            assert!(check_preview_host(bad).is_err(), "{bad}");
        }
        assert!(check_preview_host(&"a".repeat(257)).is_err());
    }

    #[test]
    fn only_the_previews_own_origin_becomes_local() {
        let seen = |value| presented(ORIGIN, value, true, &Sender::Other).unwrap();
        assert_eq!(seen("https://5173-a.example.com"), "http://localhost:5173");
        for foreign in
            ["https://5173-b.example.com", "https://80-a.example.com", "http://5173-a.example.com", "null"]
        {
            assert_eq!(seen(foreign), foreign);
        }
        for on_visitors_machine in
            ["http://localhost:5173", "https://LOCALHOST:5173", "http://localhost:3000"]
        {
            assert_eq!(seen(on_visitors_machine), "null");
        }
        let routed_by_header = presented(ORIGIN, "https://5173-a.example.com", false, &Sender::Other);
        assert_eq!(routed_by_header.unwrap(), "https://5173-a.example.com");
        for listed in ["https://app.example.com", "http://localhost:3000"] {
            let sender = Sender::Caller(HeaderValue::from_static(listed));
            assert_eq!(presented(ORIGIN, listed, true, &sender).unwrap(), listed);
        }
    }

    #[test]
    fn the_referrer_follows_the_same_rule() {
        let seen = |value| presented(REFERER, value, true, &Sender::Other);
        assert_eq!(seen("https://5173-a.example.com/lab?a=1").unwrap(), "http://localhost:5173/lab?a=1");
        assert_eq!(
            seen("https://5173-a.example.com.evil.test/").unwrap(),
            "https://5173-a.example.com.evil.test/"
        );
        assert_eq!(seen("http://localhost:5173/"), None);
    }

    #[test]
    fn a_redirect_to_the_presented_host_stays_in_the_preview() {
        for (target, expected) in [
            ("http://localhost:5173/a?b#c", "https://5173-a.example.com/a?b#c"),
            ("https://localhost:5173//other.test", "https://5173-a.example.com//other.test"),
            ("http://localhost:3000/", "http://localhost:3000/"),
            ("/lab", "/lab"),
        ] {
            let mut headers = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static(target))]);
            local().redirect(&mut headers, &origin(true));
            assert_eq!(headers[LOCATION], expected);
        }
    }
}
