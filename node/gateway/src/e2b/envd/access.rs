//! Authorizes a request for one sandbox's commands and files.

use axum::extract::FromRequestParts;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Client, v1};

use super::connect::EnvdError;
use crate::auth::header;
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::host::Addressed;
use crate::signing::Purpose;

/// A request that has the access token of the sandbox that it is addressed to.
#[derive(Clone)]
pub(super) struct SandboxAccess {
    /// Acts as a user of the sandbox's namespace. Use it only for this sandbox.
    pub client: Client,
    pub sandbox: v1::SandboxRef,
    /// The user that the request names. Empty: the user of the main command.
    pub user: String,
}

impl SandboxAccess {
    /// For a request that is already authorized.
    pub(super) async fn granted(
        gateway: &Gateway,
        sandbox_id: &str,
        user: String,
    ) -> Result<Self, EnvdError> {
        let namespace = gateway.namespace_of(sandbox_id).await?;
        let client = gateway.acting_for(&namespace, &format!("sandbox {sandbox_id}"))?;
        Ok(Self { client, sandbox: by_id(sandbox_id), user })
    }
}

impl FromRequestParts<Gateway> for SandboxAccess {
    type Rejection = EnvdError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, EnvdError> {
        let sandbox_id = parts.extensions.get::<Addressed>().map_or("", |addressed| &addressed.sandbox_id);
        let token = header(&parts.headers, "x-access-token").unwrap_or_default();
        if !gateway.key().verify(Purpose::Sandbox, sandbox_id, token) {
            let message = "X-Access-Token is missing, or is not this sandbox's access token; connect to the sandbox again";
            return Err(ApiError::unauthenticated(message).into());
        }
        Self::granted(gateway, sandbox_id, basic_user(&parts.headers).unwrap_or_default()).await
    }
}

/// The SDKs name a user as the user name of basic authentication.
fn basic_user(headers: &HeaderMap) -> Option<String> {
    let encoded = header(headers, AUTHORIZATION.as_str())?.strip_prefix("Basic ")?;
    let decoded = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    Some(decoded.rsplit_once(':')?.0.to_owned())
}
