//! Authenticated requests to one repository of one host.

use std::path::PathBuf;
use std::sync::OnceLock;

use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, Request, Response, StatusCode};
use tokio::sync::Mutex;
use url::Url;

use super::auth::Challenge;
use super::credentials::{self, Login};
use super::error::RegistryError;
use super::http::{self, Http};

/// The connection settings and authorization for one repository.
pub(super) struct Session {
    http: Http,
    /// The host as image names and Docker's config have it.
    host: String,
    /// The host that serves the API. It differs for Docker Hub.
    api_host: String,
    repository: String,
    /// Unset until a loopback registry has responded, because it may use either scheme.
    scheme: OnceLock<&'static str>,
    credentials: Option<PathBuf>,
    /// Used instead of `credentials`.
    pub(super) login: Option<Login>,
    /// Held while a token is fetched, so that concurrent requests share it.
    grant: Mutex<Grant>,
}

#[derive(Default)]
struct Grant {
    login: Login,
    header: Option<HeaderValue>,
}

impl Session {
    /// Without a `scheme`, only a loopback host may use plain HTTP.
    pub(super) fn new(
        (host, api_host): (&str, &str),
        scheme: Option<&'static str>,
        repository: String,
        credentials: Option<PathBuf>,
    ) -> Self {
        let is_loopback = format!("http://{api_host}").parse().is_ok_and(|url| http::is_loopback(&url));
        let scheme = scheme.or((!is_loopback).then_some("https")).map(OnceLock::from).unwrap_or_default();
        let (host, api_host) = (host.to_owned(), api_host.to_owned());
        Self {
            http: Http::default(),
            host,
            api_host,
            repository,
            scheme,
            credentials,
            login: None,
            grant: Mutex::default(),
        }
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }

    /// The message for a request that was denied.
    pub(super) async fn denied(&self) -> String {
        self.grant.lock().await.login.denied_by(&self.host)
    }

    /// Gets a path below the repository. If the registry demands authorization or rejects the current one, the request
    /// is repeated once with a new one.
    pub(super) async fn get(&self, path: &str, headers: &HeaderMap) -> Result<Response, RegistryError> {
        let path = format!("{}/{path}", self.repository);
        let sent = self.grant.lock().await.header.clone();
        let response = self.send(&path, headers, sent.clone()).await?;
        if response.status() == StatusCode::UNAUTHORIZED && !self.is_own(&response) {
            return self.repeat_anonymously(response, headers).await;
        }
        let Some(challenge) = self.challenge(&response, sent.is_some()).await else { return Ok(response) };
        match self.authorize(&challenge, sent.as_ref()).await? {
            Some(header) if Some(&header) != sent.as_ref() => self.send(&path, headers, Some(header)).await,
            _ => Ok(response),
        }
    }

    /// Meets the challenge of a redirect's target with an anonymous token. That host must not choose where this host's
    /// credentials go.
    async fn repeat_anonymously(
        &self,
        denied: Response,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        let Some(challenge) = Challenge::of(denied.headers()) else { return Ok(denied) };
        let host = http::authority(denied.url());
        let header = challenge.respond(&self.http, &host, &self.repository, &Login::default()).await?;
        let Some(header) = header else { return Ok(denied) };
        let mut request = Request::new(Method::GET, denied.url().clone());
        request.headers_mut().clone_from(headers);
        request.headers_mut().insert(AUTHORIZATION, header);
        self.http.send(request).await
    }

    /// The challenge to meet before the request is repeated.
    async fn challenge(&self, response: &Response, was_authorized: bool) -> Option<Challenge> {
        match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {}
            // Some registries hide private repositories, or limit anonymous clients.
            StatusCode::NOT_FOUND | StatusCode::TOO_MANY_REQUESTS if !was_authorized => {}
            _ => return None,
        }
        if let Some(challenge) = self.own_challenge(response) {
            return Some(challenge);
        }
        // Others challenge only at the root of the API.
        self.own_challenge(&self.send("", &HeaderMap::new(), None).await.ok()?)
    }

    fn own_challenge(&self, response: &Response) -> Option<Challenge> {
        Challenge::of(response.headers()).filter(|_| self.is_own(response))
    }

    /// Whether a response comes from this host, and not from the target of a redirect.
    fn is_own(&self, response: &Response) -> bool {
        let root = self.scheme.get().and_then(|scheme| self.url(scheme, "").ok());
        root.is_some_and(|root| root.origin() == response.url().origin())
    }

    /// Replaces the `rejected` authorization, unless another request has done so.
    async fn authorize(
        &self,
        challenge: &Challenge,
        rejected: Option<&HeaderValue>,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let mut grant = self.grant.lock().await;
        if grant.header.as_ref() == rejected {
            // A helper's credentials expire too, so they are looked up each time.
            let login = match &self.login {
                Some(login) => login.clone(),
                None => credentials::find(
                    &format!("{}/{}", self.host, self.repository),
                    self.credentials.as_deref(),
                )
                .await
                .map_err(RegistryError::Local)?,
            };
            let header = challenge.respond(&self.http, &self.host, &self.repository, &login).await?;
            *grant = Grant { login, header };
        }
        Ok(grant.header.clone())
    }

    async fn send(
        &self,
        path: &str,
        headers: &HeaderMap,
        authorization: Option<HeaderValue>,
    ) -> Result<Response, RegistryError> {
        let request = |scheme| {
            let mut request = Request::new(Method::GET, self.url(scheme, path)?);
            request.headers_mut().clone_from(headers);
            request.headers_mut().extend(authorization.clone().map(|header| (AUTHORIZATION, header)));
            Ok(request)
        };
        if let Some(scheme) = self.scheme.get() {
            return self.http.send(request(scheme)?).await;
        }
        // A TLS server responds to plain HTTP with status 400 or by closing the connection. A plain server may not
        // respond to TLS at all, so plain HTTP comes first.
        let plain = self.http.send(request("http")?).await;
        if plain.as_ref().is_ok_and(|response| response.status() != StatusCode::BAD_REQUEST) {
            self.scheme.get_or_init(|| "http");
        } else if let Ok(response) = self.http.send(request("https")?).await {
            self.scheme.get_or_init(|| "https");
            return Ok(response);
        }
        plain
    }

    fn url(&self, scheme: &str, path: &str) -> Result<Url, RegistryError> {
        let url = format!("{scheme}://{}/v2/{path}", self.api_host).parse();
        url.map_err(|error| RegistryError::Permanent(format!("{} is not a valid host: {error}", self.host)))
    }
}
