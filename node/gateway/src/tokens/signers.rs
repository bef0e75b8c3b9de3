//! Remembers the access tokens that the gateway has recently issued or accepted, to find the sandbox of a signed URL that
//! names none. A match authorizes nothing: the URL is then checked like any other.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_async::try_blocking;
use sandkeeper_client::Reason;
use sandkeeper_transport::shares::Pool;
use tokio::time::timeout;

use crate::error::ApiError;

/// A token is remembered until at least this many others have been used. At most twice as many are kept.
const REMEMBERED: usize = 8_192;
/// How long a search waits for the running one.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// The most requests that wait for a search of the cluster.
const MAX_QUEUED: usize = 256;

/// The sandbox id of each token.
type Tokens = HashMap<Arc<str>, Arc<str>>;

#[derive(Clone, Default)]
struct Generations {
    newer: Tokens,
    older: Tokens,
}

/// The remembered access tokens, and the limits on searches.
pub(crate) struct Signers {
    tokens: Mutex<Generations>,
    /// Anybody can cause a search, so only one runs at a time.
    lock: Arc<tokio::sync::Mutex<()>>,
    /// Lets one search of the cluster run at a time. It is a lock of its own, so that those do not delay searches of the
    /// remembered tokens.
    pub cluster_lock: Arc<tokio::sync::Mutex<()>>,
    /// The requests that wait for that lock, with a share for each client address.
    pub cluster_queue: Pool,
}

impl Default for Signers {
    fn default() -> Self {
        let cluster_queue = Pool::new(MAX_QUEUED, "searches", "");
        Self { tokens: Mutex::default(), lock: Arc::default(), cluster_lock: Arc::default(), cluster_queue }
    }
}

pub(crate) fn overloaded() -> ApiError {
    let message = "too many signed URLs name no sandbox; try again, or add the header E2b-Sandbox-Id";
    ApiError::limit(Reason::Overloaded, message)
}

impl Signers {
    /// `token` must be valid for the sandbox.
    pub(crate) fn remember(&self, sandbox_id: &str, token: &str) {
        let Generations { newer, older } = &mut *self.tokens.lock();
        if !newer.contains_key(token) {
            if newer.len() >= REMEMBERED {
                *older = std::mem::take(newer);
            }
            newer.insert(token.into(), sandbox_id.into());
        }
    }

    /// Returns the id of the sandbox whose token matches.
    pub(crate) async fn find(
        &self,
        matches: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<Option<String>, ApiError> {
        let guard =
            timeout(LONGEST_WAIT, Arc::clone(&self.lock).lock_owned()).await.map_err(|_| overloaded())?;
        let Generations { newer, older } = self.tokens.lock().clone();
        let search = move || {
            let _guard = guard;
            newer.iter().chain(&older).find(|(token, _)| matches(token)).map(|(_, id)| id.to_string())
        };
        Ok(try_blocking(search).await.ok().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tokens_in_use_are_kept_and_others_are_forgotten() {
        let signers = Signers::default();
        for index in 0..2 * REMEMBERED {
            signers.remember("other", &index.to_string());
            signers.remember("busy", "in use");
        }
        assert_eq!(signers.find(|token| token == "in use").await.unwrap().as_deref(), Some("busy"));
        assert_eq!(signers.find(|token| token == "0").await.unwrap(), None);
    }
}
