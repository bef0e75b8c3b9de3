//! Gives a running client the new secret of its token, once that is in its `--token-file`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use sandkeeper_async::try_blocking;
use sandkeeper_client::{Client, v1};
use tokio::time::{Instant, sleep};

use crate::credentials::MAX_TOKEN_FILE;
use crate::text_file;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a secret that could not be used is left alone.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The token file of a client.
pub struct TokenFile {
    path: PathBuf,
    client: Client,
    token_id: String,
    /// The contents that were tried last.
    tried: String,
    /// When those contents are tried again, if the attempt has failed.
    retry_at: Option<Instant>,
}

impl TokenFile {
    /// `identity` is that of `client`. `None`: there is no file, or the cluster has no token IDs.
    pub fn new(path: Option<&Path>, client: &Client, identity: &v1::WhoAmIResponse) -> Option<Self> {
        let path = path?.to_owned();
        let token_id = identity.token_id.clone();
        (!token_id.is_empty()).then(|| Self {
            path,
            client: client.clone(),
            token_id,
            tried: String::new(),
            retry_at: None,
        })
    }

    /// Waits until the client has switched to a new secret, and returns that. This is safe to cancel.
    pub async fn rotated(&mut self) -> String {
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(secret) = self.read().await else { continue };
            if secret == self.tried && self.retry_at.is_none_or(|again| Instant::now() < again) {
                continue;
            }
            let switched = self.switch_to(&secret).await;
            self.tried.clone_from(&secret);
            self.retry_at = switched.is_err().then(|| Instant::now() + RETRY_PAUSE);
            match switched {
                Ok(true) => return secret,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the token file; the previous token stays in use")
                }
            }
        }
    }

    /// A file that is being replaced may be missing or empty. A pipe cannot be read again.
    async fn read(&self) -> Option<String> {
        let path = self.path.clone();
        let read = move || (!text_file::is_stream(&path)).then(|| text_file::read(&path, MAX_TOKEN_FILE));
        let text = try_blocking(read).await.ok()??.ok()?;
        Some(text.trim().to_owned()).filter(|secret| !secret.is_empty())
    }

    /// Another token is rejected, because commands check their role and grants only at the start.
    async fn switch_to(&self, secret: &str) -> Result<bool> {
        let v1::WhoAmIResponse { token_id, name, .. } = self.client.with_token(secret)?.who_am_i().await?;
        ensure!(token_id == self.token_id, "it holds another token, {name}, which needs a restart");
        Ok(self.client.replace_token(secret)?)
    }
}
