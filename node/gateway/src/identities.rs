//! Remembers whom tokens belong to.
//!
//! The cluster checks a token again in every call, so this cache decides nothing that the cluster would deny. It supplies a
//! token's namespace, and lets the gateway reject an unknown token before it reads a body.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use sandkeeper_client::{Client, ClientError, v1};

use crate::cache::Cache;

const CACHED_FOR: Duration = Duration::from_secs(2);

type Identity = Arc<v1::WhoAmIResponse>;

/// The identities of recently used tokens, by the hash of the token.
pub(crate) struct Identities(Cache<Identity>);

impl Default for Identities {
    fn default() -> Self {
        Self(Cache::new(CACHED_FOR))
    }
}

impl Identities {
    /// The identity of `token`, which `client` presents.
    pub(crate) async fn of(&self, token: &str, client: &Client) -> Result<Identity, ClientError> {
        let hash = STANDARD.encode(digest(&SHA256, token.as_bytes()));
        self.0.get_or(&hash, async { Box::pin(client.who_am_i()).await.map(Arc::new) }).await
    }
}
