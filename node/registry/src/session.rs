//! Authenticated requests to one repository of one host.

use std::path::PathBuf;
use std::sync::OnceLock;

use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, Request, Response, StatusCode};
use sandkeeper_image_format::credentials::{self, Login};
use tokio::sync::Mutex;
use url::Url;

use crate::auth::Challenge;
use crate::error::RegistryError;
use crate::http::{self, Http};

/// The connection settings and authorization for one repository.
pub(crate) struct Session {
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
    pub(crate) login: Option<Login>,
    /// Held while a token is fetched, so that concurrent requests share it.
    grant: Mutex<Grant>,
}

/// The current authorization of a session.
#[derive(Default)]
struct Grant {
    login: Login,
    header: Option<HeaderValue>,
    /// Whether the registry has asked for authorization.
    is_demanded: bool,
    /// Why the stored login cannot be used, so that the pull is anonymous.
    login_failure: Option<String>,
}

impl Grant {
    /// The error for a denial. If the login could not be read, that is the likely cause, and another agent may succeed.
    fn explain(&self, error: RegistryError) -> RegistryError {
        match (error, &self.login_failure) {
            (RegistryError::Unauthorized(why), Some(failure)) => {
                RegistryError::Local(format!("{failure}. Without them, {why}"))
            }
            (error, _) => error,
        }
    }
}

impl Session {
    /// Without a `scheme`, only a loopback host may use plain HTTP.
    pub(crate) fn new(
        host: &str,
        api_host: &str,
        scheme: Option<&'static str>,
        repository: String,
        credentials: Option<PathBuf>,
    ) -> Self {
        let is_loopback = format!("http://{api_host}").parse().is_ok_and(|url| http::is_loopback(&url));
        let scheme = scheme.or((!is_loopback).then_some("https")).map_or_default(OnceLock::from);
        let host = host.to_owned();
        let api_host = api_host.to_owned();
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

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// The error for a request that was denied. `reason` has the status and the start of the response's body.
    pub(crate) async fn denied(&self, response: &Response, reason: &str) -> RegistryError {
        let host = &self.host;
        if !self.is_own(response) {
            return RegistryError::Unauthorized(format!(
                "{}, to which {host} redirects downloads, returned {reason}; check that proxies and firewalls admit that host",
                http::authority(response.url())
            ));
        }
        let grant = self.grant.lock().await;
        if grant.is_demanded || response.status() == StatusCode::UNAUTHORIZED {
            grant.explain(RegistryError::Unauthorized(format!("{} ({reason})", grant.login.denied_by(host))))
        } else {
            RegistryError::Unauthorized(format!("{host} denied the pull with {reason}"))
        }
    }

    /// Requests a path below the repository. If the registry demands authorization or rejects the current one, the request
    /// is repeated once with a new one.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        let path = format!("{}/{path}", self.repository);
        let sent = self.grant.lock().await.header.clone();
        let response = self.send(&method, &path, headers, sent.clone()).await?;
        if response.status() == StatusCode::UNAUTHORIZED && !self.is_own(&response) {
            return self.repeat_anonymously(method, response, headers).await;
        }
        let Some(challenge) = self.challenge(&response, sent.is_some()).await else { return Ok(response) };
        match self.authorize(&challenge, sent.as_ref()).await? {
            Some(header) if Some(&header) != sent.as_ref() => {
                self.send(&method, &path, headers, Some(header)).await
            }
            _ => Ok(response),
        }
    }

    /// Meets the challenge of a redirect's target with an anonymous token. That host must not choose where this host's
    /// credentials go.
    async fn repeat_anonymously(
        &self,
        method: Method,
        denied: Response,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        let Some(challenge) = Challenge::from_headers(denied.headers()) else { return Ok(denied) };
        let host = http::authority(denied.url());
        let header = challenge.respond(&self.http, &host, &self.repository, &Login::default()).await?;
        let Some(header) = header else { return Ok(denied) };
        let mut request = Request::new(method, denied.url().clone());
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
        self.own_challenge(&self.send(&Method::GET, "", &HeaderMap::new(), None).await.ok()?)
    }

    fn own_challenge(&self, response: &Response) -> Option<Challenge> {
        Challenge::from_headers(response.headers()).filter(|_| self.is_own(response))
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
            let name = format!("{}/{}", self.host, self.repository);
            let login = match &self.login {
                Some(login) => Ok(login.clone()),
                None => credentials::find(&name, self.credentials.as_deref()).await,
            };
            // As with Docker, a broken helper does not prevent the pull of a public image.
            let login_failure = login.as_ref().err().map(ToString::to_string);
            if let Some(why) = login_failure.as_ref().filter(|_| grant.login_failure.is_none()) {
                tracing::warn!("pulling without a login: {why}");
            }
            let mut new =
                Grant { login: login.unwrap_or_default(), header: None, is_demanded: true, login_failure };
            let header = challenge.respond(&self.http, &self.host, &self.repository, &new.login).await;
            new.header = header.map_err(|error| new.explain(error))?;
            *grant = new;
        }
        Ok(grant.header.clone())
    }

    async fn send(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        authorization: Option<HeaderValue>,
    ) -> Result<Response, RegistryError> {
        let request = |scheme| {
            let mut request = Request::new(method.clone(), self.url(scheme, path)?);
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

    pub(crate) fn url(&self, scheme: &str, path: &str) -> Result<Url, RegistryError> {
        let url = format!("{scheme}://{}/v2/{path}", self.api_host).parse();
        url.map_err(|error| RegistryError::Permanent(format!("{} is not a valid host: {error}", self.host)))
    }
}
