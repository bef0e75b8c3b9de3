//! Finds the sandbox of a signed URL that names none.
//!
//! The gateway first tries the access tokens that it remembers. Then it derives the access token of each sandbox of the
//! cluster, for each caller who may use it. Last, the cluster tries the keys of other gateways.
//! Anybody can cause such a search, so its size and its rate are bounded.

use std::collections::HashMap;
use std::time::Duration;

use sandkeeper_async::try_blocking;
use sandkeeper_client::{Code, v1};
use sandkeeper_pki::gateway_token::url_matcher;
use sandkeeper_transport::shares::Claim;
use tokio::time::{Instant, sleep, timeout};

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::telemetry::audit;
use crate::tokens::signers::overloaded;
use crate::tokens::signing::{Issuer, Purpose, SigningKey};

/// The most access tokens that one search derives.
const MAX_CANDIDATES: usize = 1_000_000;
/// A search that finds nothing is followed by a pause of its own length, within these bounds.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// Returns the id of the sandbox whose access token matches.
pub(super) async fn find(
    gateway: &Gateway,
    url: v1::FindUrlSignerRequest,
) -> Result<Option<String>, ApiError> {
    let signers = &gateway.identities().signers;
    if let Some(found) = signers.find(matcher(&url)).await? {
        return Ok(Some(found));
    }
    // Each client address gets the share of the queue that a namespace gets of other pools.
    let address = audit::address().map_or_default(|address| address.to_string());
    let _queued = signers.cluster_queue.take(&Claim::namespace(&address)).map_err(|_| overloaded())?;
    let guard = timeout(gateway.own_client().deadline(), signers.cluster_lock.clone().lock_owned()).await;
    let guard = guard.map_err(|_| overloaded())?;
    let owned = gateway.clone();
    // A task holds the lock, so that a client cannot skip the pause by disconnecting.
    let search = gateway.tasks().spawn(async move {
        let began = Instant::now();
        let found = search_cluster(&owned, url).await;
        if !matches!(found, Ok(Some(_))) {
            sleep(began.elapsed().clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
        }
        drop(guard);
        found
    });
    search.await.unwrap_or(Ok(None))
}

async fn search_cluster(
    gateway: &Gateway,
    url: v1::FindUrlSignerRequest,
) -> Result<Option<String>, ApiError> {
    let signers = &gateway.identities().signers;
    // The previous search may have found the same token.
    if let Some(found) = signers.find(matcher(&url)).await? {
        return Ok(Some(found));
    }
    let listed = match gateway.own_client().list_url_signers().await {
        Err(error) if error.code() == Some(Code::Unimplemented) => return Ok(None),
        listed => listed?,
    };
    let key = gateway.key();
    let matches = matcher(&url);
    let found = try_blocking(move || derive(&key, &listed, matches)).await.ok().flatten();
    let Some((id, token)) = found else {
        return Ok(try_other_gateways(gateway, url).await?.map(|signer| signer.sandbox_id));
    };
    signers.remember(&id, &token);
    Ok(Some(id))
}

pub(super) fn matcher(url: &v1::FindUrlSignerRequest) -> impl Fn(&str) -> bool + Send + use<> {
    url_matcher(&url.before, &url.after, &url.signature)
}

/// The access token that has signed a URL.
pub(super) struct Signer {
    pub sandbox_id: String,
    pub issuer: Issuer,
}

/// Has the cluster try the keys of gateways with other tokens.
pub(super) async fn try_other_gateways(
    gateway: &Gateway,
    url: v1::FindUrlSignerRequest,
) -> Result<Option<Signer>, ApiError> {
    let found = match gateway.own_client().find_url_signer(url).await {
        Err(error) if error.code() == Some(Code::Unimplemented) => return Ok(None),
        found => found?,
    };
    Ok(found.token.map(|token| Signer {
        sandbox_id: found.sandbox_id,
        issuer: Issuer::new(&token.token_id, &token.grants),
    }))
}

/// Returns the sandbox's id and the access token that matches.
fn derive(
    key: &SigningKey,
    listed: &v1::ListUrlSignersResponse,
    matches: impl Fn(&str) -> bool,
) -> Option<(String, String)> {
    let mut issuers = HashMap::<&str, Vec<Issuer>>::new();
    for token in &listed.tokens {
        issuers.entry(&token.namespace).or_default().push(Issuer::new(&token.token_id, &token.grants));
    }
    let candidates = listed.sandboxes.iter().flat_map(|v1::UrlSandbox { sandbox_id, namespace }| {
        let callers = issuers.get(namespace.as_str()).into_iter().chain(issuers.get("")).flatten();
        callers.map(move |issuer| (sandbox_id, key.sign(Purpose::Sandbox, sandbox_id, issuer)))
    });
    candidates.take(MAX_CANDIDATES).find(|(_, token)| matches(token)).map(|(id, token)| (id.clone(), token))
}
