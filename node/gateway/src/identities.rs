//! Remembers whom tokens belong to.
//!
//! The cluster checks a token again in every call, so this cache decides nothing that the cluster would deny. It supplies a
//! token's namespace, and lets the gateway reject an unknown token before it reads a body.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use sandkeeper_client::{Client, ClientError, v1};

const CACHED_FOR: Duration = Duration::from_secs(2);
/// A full cache is emptied.
const CACHED_TOKENS: usize = 16_384;

type Identity = Arc<v1::WhoAmIResponse>;

/// The identities of recently used tokens, by the hash of the token.
#[derive(Default)]
pub(crate) struct Identities(Mutex<HashMap<Vec<u8>, (Instant, Identity)>>);

impl Identities {
    /// The identity of `token`, which `client` presents.
    pub(crate) async fn of(&self, token: &str, client: &Client) -> Result<Identity, ClientError> {
        let hash = digest(&SHA256, token.as_bytes()).as_ref().to_vec();
        let cached = self.0.lock().get(&hash).filter(|(since, _)| since.elapsed() < CACHED_FOR).cloned();
        if let Some((_, identity)) = cached {
            return Ok(identity);
        }
        let since = Instant::now();
        let identity = Arc::new(client.who_am_i().await?);
        let mut cache = self.0.lock();
        if cache.len() >= CACHED_TOKENS {
            cache.clear();
        }
        cache.insert(hash, (since, Arc::clone(&identity)));
        Ok(identity)
    }
}
