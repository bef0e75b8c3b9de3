//! Authenticates a request by its token.
//!
//! Tokens are never read from cookies. A page of another site therefore cannot make a browser send an authenticated
//! request, unless it knows the token.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, ORIGIN};
use axum::http::request::Parts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Client, Reason, v1};

use crate::admission::{Admission, claim_of};
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::telemetry::audit;
use crate::tokens::signing::{Issuer, Purpose};

/// The header in which E2B's SDKs send a token.
pub(crate) const API_KEY: &str = "x-api-key";
const MAX_TOKEN_BYTES: usize = 1024;

/// The holder of a valid token of the cluster.
#[derive(Clone)]
pub(crate) struct Caller {
    /// Presents the caller's token.
    pub client: Client,
    pub identity: Arc<v1::WhoAmIResponse>,
}

impl Caller {
    pub(crate) async fn with_token(gateway: &Gateway, token: &str) -> Result<Self, ApiError> {
        let client = client_with_token(gateway, token)?;
        let identity = gateway.identities().for_token(token, &client).await?;
        audit::identify(&identity);
        Ok(Self { client, identity })
    }

    /// Authenticates `token`, and counts the request for its holder.
    pub(crate) async fn admit(
        gateway: &Gateway,
        token: &str,
        admission: &Admission,
    ) -> Result<Self, ApiError> {
        let caller = Self::with_token(gateway, token).await?;
        admission.admit(claim_of(&caller.identity))?;
        Ok(caller)
    }

    /// The client for a stream or a wait. That takes several calls, and the later ones must work even if the caller's
    /// secret has been rotated since the first.
    pub(crate) fn lasting_client(&self, gateway: &Gateway) -> Client {
        self.client.continued_by(gateway.own_client())
    }

    /// The namespace for a request that names none: the token's, or else `default`.
    pub(crate) fn namespace(&self) -> &str {
        if self.identity.namespace.is_empty() { "default" } else { &self.identity.namespace }
    }

    /// Issues a token that ends with the caller's, and can use no grant that the caller lacks. Check first that the caller
    /// may use `subject`.
    pub(crate) fn issue(&self, gateway: &Gateway, purpose: Purpose, subject: &str) -> String {
        let issuer = Issuer::new(&self.identity.token_id, &self.identity.grants);
        let token = gateway.key().sign(purpose, subject, &issuer);
        if matches!(purpose, Purpose::Sandbox) {
            gateway.identities().signers.remember(subject, &token);
        }
        token
    }

    /// Returns a sandbox if the caller may run commands in it. Call this before you issue a token for the sandbox, or act
    /// on it with the gateway's own credentials.
    pub(crate) async fn enter(&self, sandbox_id: &str) -> Result<v1::Sandbox, ApiError> {
        let found = self.client.get(by_id(sandbox_id), v1::ReadOptions::default()).await?;
        if !found.may_enter {
            let message = format!("the token's role or grants do not allow it to enter sandbox {sandbox_id}");
            return Err(ApiError::new(Reason::PermissionDenied, message));
        }
        Ok(found.sandbox.unwrap_or_default())
    }
}

impl FromRequestParts<Gateway> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, ApiError> {
        Self::admit(gateway, required_token(&parts.headers)?, &Admission::from_extensions(&parts.extensions))
            .await
    }
}

/// The issuer of a token of the gateway. `None`: it is not the token for `subject`, or its issuer's token has ended.
pub(crate) async fn verify_issued(
    gateway: &Gateway,
    purpose: Purpose,
    subject: &str,
    token: &str,
) -> Result<Option<Issuer>, ApiError> {
    let Some(issuer) = gateway.key().verify(purpose, subject, token) else { return Ok(None) };
    Ok(gateway.identities().is_valid(&issuer, gateway.own_client()).await?.then_some(issuer))
}

/// A client that presents `token`, which is not checked until its first call.
pub(crate) fn client_with_token(gateway: &Gateway, token: &str) -> Result<Client, ApiError> {
    // A control node resets a call whose headers are too large, which would look like an outage.
    if token.len() > MAX_TOKEN_BYTES {
        return Err(ApiError::unauthenticated(format!("a token has at most {MAX_TOKEN_BYTES} bytes")));
    }
    audit::attributed(gateway.own_client())
        .with_token(token)
        .map_err(|error| ApiError::unauthenticated(error.to_string()))
}

pub(crate) fn required_token(headers: &HeaderMap) -> Result<&str, ApiError> {
    presented_token(headers).ok_or_else(|| {
        ApiError::unauthenticated(
            "the request has no token; send `Authorization: Bearer TOKEN` or `X-API-KEY: TOKEN`",
        )
    })
}

/// The token in `X-API-KEY`, or else in `Authorization`.
pub(crate) fn presented_token(headers: &HeaderMap) -> Option<&str> {
    header(headers, API_KEY).filter(|key| !key.is_empty()).or_else(|| bearer_token(headers))
}

pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header(headers, AUTHORIZATION.as_str())?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// The value of a header, if it is printable ASCII.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The password of basic authentication.
///
/// A browser adds a remembered password to the requests of any page, so it does not count together with `Origin`.
pub(crate) fn basic_token(headers: &HeaderMap) -> Option<String> {
    let (scheme, encoded) = header(headers, AUTHORIZATION.as_str())?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || headers.contains_key(ORIGIN) {
        return None;
    }
    let login = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    Some(login.split_once(':')?.1.to_owned()).filter(|password| !password.is_empty())
}
