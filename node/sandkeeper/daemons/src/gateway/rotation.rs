//! Keeps a gateway's token and signing key in step with rotations of that token.

use std::future::pending;
use std::time::Duration;

use sandkeeper_cli_base::token_file::TokenFile;
use sandkeeper_client::ClientError;
use sandkeeper_gateway::{Gateway, SigningKey};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How often the key is offered until the cluster has it.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often it is offered afterwards, so that it outlives a restore and a change of the secrets key.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

/// Fetches the signing key, and then follows rotations until the result is dropped. `derived` is the key of the current
/// secret, or `None` for a gateway with a key file.
pub(super) async fn follow(
    gateway: Gateway,
    mut derived: Option<SigningKey>,
    mut file: Option<TokenFile>,
) -> JoinSet<()> {
    let mut kept = keep(&gateway, derived.as_ref()).await;
    if let Err(error) = &kept {
        tracing::info!(%error, "the signing key is that of the token's current secret, and is not stored");
    }
    // One task does both, so that a new secret never stores the key of a leaked one.
    JoinSet::from_iter([async move {
        loop {
            let rotated = async {
                match &mut file {
                    Some(file) => file.rotated().await,
                    None => pending().await,
                }
            };
            let pause = if kept.is_ok() { REPEAT_INTERVAL } else { RETRY_INTERVAL };
            let secret = timeout(pause, rotated).await.ok();
            if let Some(secret) = &secret
                && let Some(key) = &mut derived
            {
                *key = SigningKey::from_secret(secret.as_bytes());
            }
            kept = keep(&gateway, derived.as_ref()).await;
            if secret.is_some()
                && let Err(error) = &kept
            {
                tracing::warn!(
                    %error,
                    "the previous signing key stays in use, but the next restart may end all issued tokens; restart \
                     every gateway now if the old secret has leaked"
                );
            }
            if secret.is_some() {
                tracing::info!("reloaded the token file");
            }
        }
    }])
}

/// The error says why the key would not outlive a rotation and a restart.
async fn keep(gateway: &Gateway, derived: Option<&SigningKey>) -> Result<(), ClientError> {
    let Some(derived) = derived else { return Ok(()) };
    Box::pin(gateway.keep_signing_key(derived)).await
}
