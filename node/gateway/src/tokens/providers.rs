//! Reaches identity providers for the sign-ins of browsers. Anybody can cause these requests, so they are bounded.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::{Client, Code, Reason, v1};
use sandkeeper_oidc::{Flows, ProviderError, Tokens};
use tokio::sync::Semaphore;

use crate::cache::Cache;
use crate::error::ApiError;
use crate::rate::Rate;

/// The requests of one address in a minute. A sign-in takes three, and a whole office may have one address.
const REQUESTS_PER_MINUTE: NonZeroU32 = NonZeroU32::new(1_200).expect("it is not zero");
/// The most codes that are being redeemed.
const MAX_REDEMPTIONS: usize = 64;
const LIST_CACHED_FOR: Duration = Duration::from_secs(1);
const METADATA_CACHED_FOR: Duration = Duration::from_secs(10);

/// The cluster's identity providers.
pub(crate) struct Providers {
    rate: Rate,
    redemptions: Semaphore,
    listed: Cache<Arc<Vec<v1::Provider>>, ApiError>,
    /// By the provider's settings. A failure is cached too.
    flows: Cache<Result<Arc<Flows>, ApiError>, !>,
}

impl Default for Providers {
    fn default() -> Self {
        Self {
            rate: Rate::new(REQUESTS_PER_MINUTE, Duration::from_mins(1)),
            redemptions: Semaphore::new(MAX_REDEMPTIONS),
            listed: Cache::new(LIST_CACHED_FOR),
            flows: Cache::new(METADATA_CACHED_FOR),
        }
    }
}

impl Providers {
    /// Counts a request without a token.
    pub(crate) fn admit(&self, address: Option<IpAddr>) -> Result<(), ApiError> {
        let is_within_rate = address.is_none_or(|address| self.rate.admit(address));
        if is_within_rate {
            return Ok(());
        }
        let message =
            format!("an address may send {REQUESTS_PER_MINUTE} requests a minute to sign in; try again");
        Err(ApiError::limit(Reason::RateLimited, message))
    }

    pub(crate) async fn list(&self, client: &Client) -> Result<Arc<Vec<v1::Provider>>, ApiError> {
        let read = async {
            match Box::pin(client.list_providers()).await {
                // The control nodes are not upgraded yet.
                Err(error) if error.code() == Some(Code::Unimplemented) => Ok(Arc::default()),
                listed => Ok(Arc::new(listed?.providers)),
            }
        };
        self.listed.get_or("", read).await
    }

    /// The ways to sign in with the issuer of this name.
    pub(crate) async fn flows(&self, client: &Client, name: &str) -> Result<Arc<Flows>, ApiError> {
        let listed = self.list(client).await?;
        let provider = listed.iter().find(|provider| provider.name == name);
        let provider =
            provider.ok_or_else(|| ApiError::new(Reason::IssuerNotFound, "there is no such provider"))?;
        let discover = async { Ok(Box::pin(Flows::discover(provider)).await.map(Arc::new).map_err(failure)) };
        let Ok(flows) = self.flows.get_or(&format!("{provider:?}"), discover).await;
        flows
    }

    /// Redeems the code that a browser has brought.
    pub(crate) async fn redeem(
        &self,
        flows: &Flows,
        code: &str,
        verifier: &str,
        redirect_uri: &str,
    ) -> Result<Tokens, ApiError> {
        let _permit = self.redemptions.try_acquire().map_err(|_| {
            let message =
                format!("the gateway completes at most {MAX_REDEMPTIONS} sign-ins at once; try again");
            ApiError::limit(Reason::Overloaded, message)
        })?;
        Box::pin(flows.redeem(code, verifier, redirect_uri)).await.map_err(failure)
    }
}

/// The error for the caller. Other causes than a refusal may name internal hosts, so only the log has them.
pub(crate) fn failure(error: ProviderError) -> ApiError {
    match error {
        refusal @ ProviderError::Refused(_) => ApiError::unauthenticated(refusal.to_string()),
        error => {
            tracing::warn!(%error, "cannot use an identity provider");
            let message = "the gateway cannot use the identity provider; try again later, or ask an admin to see its log";
            ApiError::new(Reason::ProviderUnreachable, message)
        }
    }
}
