//! Checks the signed URLs that the SDKs derive from a sandbox's access token.
//!
//! A URL does not say which access token signed it. The gateway therefore tries those of all callers who may use the sandbox.

use sandkeeper_async::try_blocking;
use sandkeeper_client::{Code, v1};

use super::search;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::tokens::signing::{Issuer, Purpose};

/// No sandbox has a longer id.
const MAX_ID_BYTES: usize = 64;

/// The file access that a signed URL authorizes.
pub(super) struct SignedUrl<'a> {
    /// Empty: an upload may name its own files.
    pub path: &'a str,
    /// `read` or `write`.
    pub operation: &'static str,
    pub user: &'a str,
    /// In Unix seconds.
    pub expiration: Option<i64>,
}

impl SignedUrl<'_> {
    /// Returns the issuer of the access token that made the signature.
    pub(super) async fn verify(
        &self,
        gateway: &Gateway,
        sandbox_id: &str,
        signature: &str,
    ) -> Result<Issuer, ApiError> {
        // With a colon in the user, the same text could stand for another path and operation.
        let is_plausible = !self.user.contains(':') && sandbox_id.len() <= MAX_ID_BYTES;
        let issuer = if is_plausible { self.signer(gateway, sandbox_id, signature).await? } else { None };
        let Some(issuer) = issuer else {
            return Err(ApiError::unauthenticated(
                "the signature is not valid for this sandbox, path, user and method, or its token was revoked or has \
                 expired",
            ));
        };
        if self.expiration.is_some_and(|time| time < jiff::Timestamp::now().as_second()) {
            // This is envd's message.
            return Err(ApiError::unauthenticated("signature is already expired"));
        }
        Ok(issuer)
    }

    async fn signer(
        &self,
        gateway: &Gateway,
        sandbox_id: &str,
        signature: &str,
    ) -> Result<Option<Issuer>, ApiError> {
        let _permit = gateway.identities().signed_urls.acquire(false).await?;
        let tokens = match gateway.own_client().list_sandbox_tokens(sandbox_id).await {
            // A cluster that lacks the call has no token IDs either.
            Err(error) if error.code() == Some(Code::Unimplemented) => Vec::new(),
            listed => listed?.tokens,
        };
        let url = self.describe(sandbox_id, signature);
        let is_signer = search::matcher(&url);
        let key = gateway.key();
        let sandbox_id = sandbox_id.to_owned();
        let search = move || {
            let issuers = tokens.iter().map(|token| Issuer::new(&token.token_id, &token.grants));
            issuers
                .chain(Issuer::candidates(""))
                .find(|issuer| is_signer(&key.sign(Purpose::Sandbox, &sandbox_id, issuer)))
        };
        if let Ok(Some(issuer)) = try_blocking(search).await {
            return Ok(Some(issuer));
        }
        Ok(search::try_other_gateways(gateway, url).await?.map(|signer| signer.issuer))
    }

    /// Finds the sandbox of a URL that names none. The result must still be [verified](Self::verify).
    pub(super) async fn sandbox_id(&self, gateway: &Gateway, signature: &str) -> Result<String, ApiError> {
        search::find(gateway, self.describe("", signature)).await?.ok_or_else(|| {
            ApiError::unauthenticated(
                "the URL names no sandbox, and its signature is not valid for any that the gateway has tried; \
                 connect to the sandbox again, or add the header E2b-Sandbox-Id",
            )
        })
    }

    fn describe(&self, sandbox_id: &str, signature: &str) -> v1::FindUrlSignerRequest {
        let Self { path, operation, user, expiration } = self;
        v1::FindUrlSignerRequest {
            sandbox_id: sandbox_id.to_owned(),
            before: format!("{path}:{operation}:{user}:"),
            after: expiration.map_or_default(|time| format!(":{time}")),
            signature: signature.to_owned(),
        }
    }
}
