//! Lets pages of the origins that a sandbox's owner lists embed and call its previews.

use std::collections::BTreeSet;

use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, REFERER, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use url::{Origin, Url};

use crate::request::auth::header;

/// How many seconds a browser may reuse the response to a preflight request.
const PREFLIGHT_SECONDS: u32 = 600;

/// The origins among the entries that an owner has listed. Other entries allow nothing.
pub(super) fn parse_origins(entries: &BTreeSet<String>) -> Vec<Origin> {
    entries.iter().filter_map(|entry| origin_of(entry)).collect()
}

fn origin_of(url: &str) -> Option<Origin> {
    Some(Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?.origin())
}

/// The page that made a browser send a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// The page is not listed, or no page caused the request.
    Other,
    /// A listed page calls the preview. The value is the request's `Origin`.
    Caller(HeaderValue),
    /// A listed page loads the preview in a frame, or one of its files.
    Embedder,
    /// A listed page links to the preview, or the browser does not say how it is used.
    Referrer,
}

impl Sender {
    /// Finds how a request relates to the `listed` origins.
    ///
    /// Browsers send no `Origin` for frames, images and scripts. A page can omit `Referer`, but cannot forge it.
    pub(super) fn classify(headers: &HeaderMap, listed: &[Origin]) -> Self {
        let is_listed = |name: HeaderName| {
            !listed.is_empty()
                && header(headers, name.as_str())
                    .and_then(origin_of)
                    .is_some_and(|from| listed.contains(&from))
        };
        match (headers.get(ORIGIN), header(headers, "sec-fetch-dest")) {
            (Some(origin), _) if is_listed(ORIGIN) => Self::Caller(origin.clone()),
            (None, None | Some("document")) if is_listed(REFERER) => Self::Referrer,
            (None, _) if is_listed(REFERER) => Self::Embedder,
            _ => Self::Other,
        }
    }

    /// The response to a listed page's preflight request. That has no credentials, so it never reaches the sandbox.
    pub(super) fn preflight(&self, request: &Request) -> Option<Response> {
        let method = request.headers().get(ACCESS_CONTROL_REQUEST_METHOD)?;
        if request.method() != Method::OPTIONS || !matches!(self, Self::Caller(_)) {
            return None;
        }
        let mut headers = HeaderMap::new();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS.into());
        for names in request.headers().get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some((StatusCode::NO_CONTENT, headers).into_response())
    }

    /// Lets a listed caller read a response.
    pub(super) fn share(&self, headers: &mut HeaderMap) {
        let Self::Caller(origin) = self else { return };
        // `*` is no wildcard for a request with a cookie.
        let names = headers.keys().map(HeaderName::as_str).collect::<Vec<_>>().join(", ");
        if let Ok(names) = HeaderValue::from_str(&names) {
            headers.entry(ACCESS_CONTROL_EXPOSE_HEADERS).or_insert(names);
        }
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    }
}

/// Keeps caches from giving one origin the response for another.
pub(super) fn vary(headers: &mut HeaderMap) {
    headers.append(VARY, HeaderValue::from_static("Origin"));
}
