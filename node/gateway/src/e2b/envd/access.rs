//! Authorizes a request for one sandbox's commands and files.

use axum::extract::FromRequestParts;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Client, ClientError, v1};
use sandkeeper_transport::shares::Claim;

use super::connect::EnvdError;
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::{Gateway, SandboxFacts, by_id};
use crate::request::auth::{header, verify_issued};
use crate::request::host::Addressed;
use crate::tokens::signing::{Issuer, Purpose};
use crate::wake;

/// A request that has the access token of the sandbox that it is addressed to.
#[derive(Clone)]
pub(super) struct SandboxAccess {
    /// Acts as a user of the sandbox's namespace. Use it only for this sandbox.
    pub client: Client,
    pub sandbox: v1::SandboxRef,
    /// E2B's name for the sandbox's template.
    pub template: String,
    /// The user that the request names. Empty: the user of the main command.
    pub user: String,
}

impl SandboxAccess {
    /// For a request that is already authorized.
    pub(super) async fn granted(
        admission: Admission,
        gateway: &Gateway,
        sandbox_id: &str,
        issuer: &Issuer,
        user: String,
    ) -> Result<Self, EnvdError> {
        let SandboxFacts { namespace, template } = gateway.sandbox_facts(sandbox_id).await?;
        admission.admit(Claim::namespace(&namespace))?;
        let client = gateway.acting_for(&namespace, &format!("sandbox {sandbox_id}"), issuer)?;
        Ok(Self { client, sandbox: by_id(sandbox_id), template, user })
    }

    /// Makes a call that needs a running sandbox. An idle sandbox is woken first.
    pub(super) async fn awake<T, F>(&self, call: impl Fn() -> F) -> Result<T, EnvdError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        Ok(Box::pin(wake::retrying(&self.client, &self.sandbox.sandbox_id, call)).await?)
    }
}

impl FromRequestParts<Gateway> for SandboxAccess {
    type Rejection = EnvdError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, EnvdError> {
        let sandbox_id = parts.extensions.get::<Addressed>().map_or("", |addressed| &addressed.sandbox_id);
        let token = header(&parts.headers, "x-access-token").unwrap_or_default();
        let Some(issuer) = verify_issued(gateway, Purpose::Sandbox, sandbox_id, token).await? else {
            let message = "X-Access-Token is missing, is not this sandbox's access token, or has ended with the API key \
                           that obtained it; connect to the sandbox again";
            return Err(ApiError::unauthenticated(message).into());
        };
        gateway.identities().signers.remember(sandbox_id, token);
        Self::granted(
            Admission::from_extensions(&parts.extensions),
            gateway,
            sandbox_id,
            &issuer,
            basic_user(&parts.headers)?,
        )
        .await
    }
}

/// The SDKs name a user as the user name of basic authentication. Other schemes are for proxies, and name no user.
fn basic_user(headers: &HeaderMap) -> Result<String, ApiError> {
    let credentials = header(headers, AUTHORIZATION.as_str()).and_then(|value| value.split_once(' '));
    let Some((_, encoded)) = credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic")) else {
        return Ok(String::new());
    };
    let decoded = STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let user = decoded.as_deref().and_then(|text| text.rsplit_once(':')).map(|(user, _)| user.to_owned());
    user.ok_or_else(|| ApiError::invalid("Authorization", "must be `Basic` and the base64 of `USER:`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_user_is_not_taken_for_the_default_user() {
        let user =
            |value: &str| basic_user(&HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())])).ok();
        assert_eq!(user("Basic cm9vdDo=").as_deref(), Some("root"));
        assert_eq!(user("Bearer token").as_deref(), Some(""));
        assert_eq!((user("Basic root:"), user("Basic cm9vdA==")), (None, None));
    }
}
