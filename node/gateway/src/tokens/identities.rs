//! Caches the identities of tokens.
//!
//! The cluster checks a token again in every call. This cache supplies a token's namespace, and lets the gateway
//! reject an unknown token before it reads a body.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{Client, v1};

use crate::cache::Cache;
use crate::error::ApiError;
use crate::telemetry::audit;
use crate::tokens::lookups::Lookups;
use crate::tokens::signers::Signers;
use crate::tokens::signing::Issuer;

const CACHED_FOR: Duration = Duration::from_secs(2);

type Identity = Arc<v1::WhoAmIResponse>;

/// The identities of recently used tokens, by the hash of the token or by the ID of an issuer.
pub(crate) struct Identities {
    cache: Cache<Identity, ApiError>,
    lookups: Lookups,
    /// Bounds the checks of signed URLs, which anybody can cause.
    pub signed_urls: Lookups,
    pub signers: Signers,
}

impl Identities {
    /// A lookup waits up to `deadline` for a permit.
    pub(crate) fn new(deadline: Duration) -> Self {
        Self {
            cache: Cache::new(CACHED_FOR),
            lookups: Lookups::new(deadline),
            signed_urls: Lookups::new(deadline),
            signers: Signers::default(),
        }
    }

    /// The identity of `token`, which `client` presents.
    pub(crate) async fn for_token(&self, token: &str, client: &Client) -> Result<Identity, ApiError> {
        self.look_up(STANDARD.encode(digest(&SHA256, token.as_bytes())), client).await
    }

    /// Whether the cluster token of an issuer still works. `own` has the gateway's credentials.
    pub(crate) async fn is_valid(&self, issuer: &Issuer, own: &Client) -> Result<bool, ApiError> {
        let Some(id) = issuer.token_id() else { return Ok(true) };
        let Ok(client) = audit::attributed(own).with_acting_token(id) else { return Ok(false) };
        match self.look_up(format!("issuer {id}"), &client).await {
            Err(error) if error.status == StatusCode::UNAUTHORIZED => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn look_up(&self, key: String, client: &Client) -> Result<Identity, ApiError> {
        let _permit = self.lookups.acquire(self.cache.contains(&key)).await?;
        let read = async { Ok(Arc::new(Box::pin(client.who_am_i()).await?)) };
        self.cache.get_or(&key, read).await.inspect_err(|error| {
            if error.status == StatusCode::UNAUTHORIZED {
                self.cache.remove(&key);
            }
        })
    }
}
