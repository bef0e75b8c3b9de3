//! Responds to a registry's challenges: with a password, or with a token from the registry's token service.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_auth::ChallengeParser;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, Request};
use sandkeeper_image_format::credentials::Login;
use serde::Deserialize;
use url::{Url, form_urlencoded};

use crate::error::RegistryError;
use crate::http::{self, Http};

/// The largest response of a token service, in bytes.
const MAX_TOKEN_RESPONSE: usize = 1024 * 1024;

/// How a registry wants its clients to authenticate.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Challenge {
    Basic,
    Bearer(TokenService),
}

/// Where to get a token, and for what.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TokenService {
    realm: Url,
    service: Option<String>,
    /// Scopes, separated by spaces.
    scope: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl Challenge {
    /// The challenge of a response. Bearer is preferred, and every other scheme is treated as Basic.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let bearer = values
            .flat_map(|value| ChallengeParser::new(value).map_while(Result::ok))
            .filter(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))
            .find_map(|challenge| {
                let param = |name: &str| {
                    let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                    found.map(|(_, value)| value.to_unescaped())
                };
                let realm = param("realm")?.parse().ok()?;
                Some(TokenService {
                    realm,
                    service: param("service"),
                    scope: param("scope").unwrap_or_default(),
                })
            });
        bearer.map(Self::Bearer).or(headers.contains_key(WWW_AUTHENTICATE).then_some(Self::Basic))
    }

    /// The `Authorization` header for pulls from `repository`. `None`: `login` cannot meet the challenge.
    pub(crate) async fn respond(
        &self,
        http: &Http,
        host: &str,
        repository: &str,
        login: &Login,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let token = match (self, login) {
            (_, Login::RegistryToken(token)) => token,
            (Self::Basic, _) => return Ok(basic(login)),
            (Self::Bearer(service), _) => &service.token(http, host, repository, login).await?,
        };
        let invalid = || RegistryError::Local(format!("the token for {host} contains invalid characters"));
        secret_header(&format!("Bearer {token}")).map(Some).ok_or_else(invalid)
    }
}

impl TokenService {
    async fn token(
        &self,
        http: &Http,
        host: &str,
        repository: &str,
        login: &Login,
    ) -> Result<String, RegistryError> {
        let mut response = http.send(self.request(repository, login)).await?;
        if !response.status().is_success() {
            let why = format!("the token service of {host} returned {}", http::describe(&mut response).await);
            return Err(if http::is_transient(&response) {
                RegistryError::retry_later(why, response.headers())
            } else {
                RegistryError::Unauthorized(format!("{} ({why})", login.denied_by(host)))
            });
        }
        let failed = |what: &str| RegistryError::Local(format!("the token service of {host} sent {what}"));
        let body = http::body(&mut response, MAX_TOKEN_RESPONSE).await?;
        let body = body.ok_or_else(|| failed(&format!("more than {MAX_TOKEN_RESPONSE} bytes")))?;
        let tokens = serde_json::from_slice(&body).map(|body: TokenResponse| [body.token, body.access_token]);
        let token = tokens.unwrap_or_default().into_iter().flatten().find(|token| !token.is_empty());
        token.ok_or_else(|| failed("no token"))
    }

    /// An identity token is exchanged by OAuth 2. Every other login uses GET.
    fn request(&self, repository: &str, login: &Login) -> Request {
        let pull = format!("repository:{repository}:pull");
        let mut scopes = vec![pull.as_str()];
        scopes.extend(self.scope.split_whitespace().filter(|scope| *scope != pull));
        let service = self.service.as_deref().map(|service| ("service", service));
        let mut request = Request::new(Method::GET, self.realm.clone());
        if let Login::IdentityToken(token) = login {
            let form = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("grant_type", "refresh_token"), ("client_id", "sandkeeper")])
                .extend_pairs([("refresh_token", token), ("scope", &scopes.join(" "))])
                .extend_pairs(service)
                .finish();
            let content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
            *request.method_mut() = Method::POST;
            *request.body_mut() = Some(form.into());
            request.headers_mut().insert(CONTENT_TYPE, content_type);
        } else {
            let scopes = scopes.into_iter().map(|scope| ("scope", scope));
            request.url_mut().query_pairs_mut().extend_pairs(scopes.chain(service));
            request.headers_mut().extend(basic(login).map(|header| (AUTHORIZATION, header)));
        }
        request
    }
}

fn basic(login: &Login) -> Option<HeaderValue> {
    let Login::Password { user, password } = login else { return None };
    secret_header(&format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
}

fn secret_header(text: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::from_bytes(text.as_bytes()).ok()?;
    header.set_sensitive(true);
    Some(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_is_preferred_among_several_challenges() {
        let of = |values: &[&str]| {
            Challenge::from_headers(
                &values.iter().map(|value| (WWW_AUTHENTICATE, value.parse().unwrap())).collect(),
            )
        };
        let bearer =
            r#"bearer Realm="http://localhost/token",service=registry,scope="repository:a:pull,push""#;
        let expected = Some(Challenge::Bearer(TokenService {
            realm: "http://localhost/token".parse().unwrap(),
            service: Some("registry".to_owned()),
            scope: "repository:a:pull,push".to_owned(),
        }));
        assert_eq!(of(&[r#"Basic realm="x""#, bearer]), expected);
        assert_eq!(of(&[&format!(r#"Basic realm="x", {bearer}"#)]), expected);
        assert_eq!(of(&["Basic"]), Some(Challenge::Basic));
        assert_eq!(of(&[]), None);
    }

    #[test]
    fn fuzz_registry_headers() {
        let challenge =
            r#"Basic realm="x", Bearer realm="https://auth.example/token",service=registry,scope="a b""#;
        let samples = [challenge, "Sun, 06 Nov 1994 08:49:37 GMT", "18446744073709551615"].map(Vec::from);
        test_fuzz::fuzz!("registry challenges and Retry-After", samples, |bytes: &[u8]| {
            let Ok(value) = HeaderValue::from_bytes(bytes) else { return false };
            let names = [WWW_AUTHENTICATE, reqwest::header::RETRY_AFTER];
            let headers = HeaderMap::from_iter(names.map(|name| (name, value.clone())));
            matches!(Challenge::from_headers(&headers), Some(Challenge::Bearer(_)))
                | matches!(RegistryError::retry_later(String::new(), &headers), RegistryError::Throttled(..))
        });
    }
}
