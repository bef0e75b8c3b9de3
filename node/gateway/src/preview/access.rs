//! Decides who may open a preview.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use sandkeeper_client::{Client, Reason, v1};
use sandkeeper_transport::shares::Claim;
use sandkeeper_vocabulary::ports::INTERPRETER_PORT;
use sandkeeper_vocabulary::previews::{EXPOSING_LABELS, PreviewOptions};
use url::Origin;

use super::credentials::{CLUSTER_TOKEN_PREFIXES, Credentials, LINK_PARAMETER, TOKEN_HEADER};
use super::sharing;
use crate::admission::claim_of;
use crate::cache::Cache;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::{Caller, verify_issued};
use crate::request::host::Addressed;
use crate::telemetry::audit;
use crate::tokens::signing::{Issuer, Purpose};

/// How long a port may stay public for new requests after it was closed.
const CACHED_FOR: Duration = Duration::from_secs(1);
/// How often an open connection's authorization is rechecked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a request is allowed.
#[derive(Clone, PartialEq, Eq)]
enum Proof {
    PublicPort,
    SignedToken(Issuer),
    ClusterToken(String),
}

/// A port and its authorization. Only requests with equal keys share a connection.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Key {
    pub sandbox_id: String,
    pub port: u16,
    proof: Proof,
    /// Where a token came from. The audit log has a line for each connection, and must show each such address.
    address: Option<IpAddr>,
}

impl Key {
    /// Whether the request was admitted only because the port is public.
    pub(super) fn is_public(&self) -> bool {
        self.proof == Proof::PublicPort
    }
}

/// An authorized request.
#[derive(Clone)]
pub(super) struct Permit {
    pub key: Key,
    pub namespace: String,
    /// The host to present to the sandbox. It is not checked yet.
    pub host: Option<String>,
    /// Whose share of the gateway the request uses.
    pub claim: Claim,
    /// Has the rights to wake the sandbox and to connect to it.
    pub client: Client,
    gatekeeper: Arc<Gatekeeper>,
}

impl Permit {
    /// Returns when the port is no longer public, or a cluster token may no longer enter the sandbox. An unreachable
    /// cluster does not revoke access. The cluster itself ends the streams of a revoked token, and of those issued to it.
    pub(super) async fn revoked(&self) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let status = self.gatekeeper.check(self.key.clone()).await.err().map(|error| error.status);
            match status {
                // A secret that was rotated starts no more calls, but keeps its connections.
                Some(StatusCode::UNAUTHORIZED) => return std::future::pending().await,
                Some(StatusCode::FORBIDDEN) => return,
                _ => {}
            }
        }
    }
}

/// What an admitted request needs to know about its sandbox.
#[derive(Clone)]
struct Destination {
    namespace: String,
    host: Option<String>,
}

impl From<&v1::Sandbox> for Destination {
    fn from(sandbox: &v1::Sandbox) -> Self {
        Self { namespace: sandbox.namespace.clone(), host: PreviewOptions::from_labels(&sandbox.labels).host }
    }
}

/// The state that decides access to a sandbox.
struct Exposure {
    destination: Destination,
    public_ports: BTreeSet<u16>,
    has_public_traffic: bool,
    origins: Vec<Origin>,
}

impl Exposure {
    fn is_public(&self, port: u16) -> bool {
        // The interpreter runs any code that it gets.
        self.public_ports.contains(&port) || (self.has_public_traffic && port != INTERPRETER_PORT)
    }
}

/// Checks credentials.
pub(super) struct Gatekeeper {
    gateway: Gateway,
    /// By sandbox id. `None`: there is no such sandbox.
    exposures: Cache<Option<Arc<Exposure>>, ApiError>,
    /// The sandboxes that cluster tokens may enter, by sandbox id and token.
    entered: Cache<Destination, ApiError>,
    /// The time of the cluster's restore, while that is not confirmed.
    restore: Cache<Option<i64>, ApiError>,
}

impl Gatekeeper {
    pub(super) fn new(gateway: Gateway) -> Self {
        Self {
            gateway,
            exposures: Cache::new(CACHED_FOR),
            entered: Cache::new(CACHED_FOR),
            restore: Cache::new(CACHED_FOR),
        }
    }

    /// The token of the request's link, if it is the sandbox's preview token.
    pub(super) async fn valid_link<'a>(
        &self,
        to: &Addressed,
        credentials: &'a Credentials,
    ) -> Result<Option<&'a str>, ApiError> {
        let issuer = self.issuer_of(to, credentials.link.as_slice(), &[Purpose::Preview]).await?;
        Ok(issuer.and(credentials.link.as_deref()))
    }

    /// The issuer of the first token that works. A revoked one counts as absent, so a stale cookie closes no public port.
    async fn issuer_of(
        &self,
        to: &Addressed,
        tokens: &[String],
        purposes: &[Purpose],
    ) -> Result<Option<Issuer>, ApiError> {
        for token in tokens {
            for purpose in purposes {
                if let Some(issuer) = verify_issued(&self.gateway, *purpose, &to.sandbox_id, token).await? {
                    return Ok(Some(issuer));
                }
            }
        }
        Ok(None)
    }

    pub(super) async fn admit(
        self: &Arc<Self>,
        to: &Addressed,
        credentials: &Credentials,
    ) -> Result<Permit, ApiError> {
        let key = |proof: Proof| {
            let address = audit::address().filter(|_| proof != Proof::PublicPort);
            Key { sandbox_id: to.sandbox_id.clone(), port: to.port, proof, address }
        };
        let link = self.issuer_of(to, credentials.link.as_slice(), &[Purpose::Preview]).await?;
        let cookie = self.issuer_of(to, &credentials.cookies, &[Purpose::Preview]).await?;
        let header = self.issuer_of(to, &credentials.headers, &[Purpose::Preview, Purpose::Sandbox]).await?;
        if let Some(issuer) = header.or(link).or(cookie.clone().filter(|_| !credentials.is_cross_origin)) {
            return self.check(key(Proof::SignedToken(issuer))).await;
        }
        // A cluster token comes first, so that its holder does not count as an anonymous visitor of a public port.
        let mut rejected = None;
        let is_cluster_token =
            |token: &&String| CLUSTER_TOKEN_PREFIXES.iter().any(|prefix| token.starts_with(prefix));
        if let Some(token) = credentials.headers.iter().find(is_cluster_token) {
            match self.check(key(Proof::ClusterToken(token.clone()))).await {
                Ok(permit) => return Ok(permit),
                Err(error) => rejected = Some(error),
            }
        }
        let denied = match self.check(key(Proof::PublicPort)).await {
            Err(error) if error.status == StatusCode::FORBIDDEN => error,
            result => return result,
        };
        match rejected {
            Some(error) => Err(error),
            None if cookie.is_some() => {
                let message = "this preview is private, and its cookie does not apply to requests from other origins; its owner \
                     can allow one with `sandkeeper update --preview-origin`";
                Err(ApiError::new(Reason::CrossOriginRequest, message))
            }
            None => Err(denied),
        }
    }

    /// Checks the part of a proof that can change.
    async fn check(self: &Arc<Self>, key: Key) -> Result<Permit, ApiError> {
        let id = key.sandbox_id.as_str();
        let mut callers_claim = None;
        let (Destination { namespace, host }, client) = if let Proof::ClusterToken(token) = &key.proof {
            let caller = Caller::with_token(&self.gateway, token).await?;
            callers_claim = Some(claim_of(&caller.identity));
            let enter = async { Ok(Destination::from(&caller.enter(id).await?)) };
            (self.entered.get_or(&format!("{id} {token}"), enter).await?, caller.client)
        } else {
            let exposure = self.exposure(id).await?;
            let exposure = if key.proof == Proof::PublicPort {
                exposure.filter(|exposure| exposure.is_public(key.port)).ok_or_else(private)?
            } else {
                exposure.ok_or_else(|| ApiError::not_found(format!("sandbox {id} no longer exists")))?
            };
            let actor = format!("preview of port {}", key.port);
            let namespace = &exposure.destination.namespace;
            let client = if let Proof::SignedToken(issuer) = &key.proof {
                self.gateway.acting_for(namespace, &actor, issuer)?
            } else {
                self.gateway.acting_in(namespace, &actor)?
            };
            (exposure.destination.clone(), client)
        };
        let claim = callers_claim.unwrap_or_else(|| Claim::namespace(&namespace));
        Ok(Permit { key, namespace, host, claim, client, gatekeeper: Arc::clone(self) })
    }

    /// The origins that may embed and call a preview. Nothing is shared from the gateway's own origin.
    pub(super) async fn origins(&self, to: &Addressed) -> Result<Vec<Origin>, ApiError> {
        let exposure = if to.by_host { self.exposure(&to.sandbox_id).await? } else { None };
        Ok(exposure.map_or_default(|exposure| exposure.origins.clone()))
    }

    /// Whether a sandbox of this age comes from an unconfirmed backup. Its ports may have been closed since.
    async fn is_held_back(&self, created: i64) -> Result<bool, ApiError> {
        let read = async {
            let restore = Box::pin(self.gateway.own_client().status()).await?.restored;
            Ok(restore.filter(|restore| !restore.confirmed).map(|restore| restore.time))
        };
        Ok(self.restore.get_or("", read).await?.is_some_and(|restored| created <= restored))
    }

    async fn exposure(&self, sandbox_id: &str) -> Result<Option<Arc<Exposure>>, ApiError> {
        let read = async {
            let sandbox = match self.gateway.look_up(sandbox_id).await {
                Err(error) if matches!(error.status, StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST) => {
                    return Ok(None);
                }
                found => found?,
            };
            let destination = Destination::from(&sandbox);
            let is_exposed = EXPOSING_LABELS.iter().any(|label| sandbox.labels.contains_key(*label));
            let options = if is_exposed && self.is_held_back(sandbox.create_timestamp).await? {
                PreviewOptions::default()
            } else {
                PreviewOptions::from_labels(&sandbox.labels)
            };
            // Any user can ask for public traffic, so the gateway or the quota must allow it too.
            let has_public_traffic =
                options.public_traffic && allows_public_traffic(&self.gateway, &sandbox.namespace).await;
            Ok(Some(Arc::new(Exposure {
                destination,
                public_ports: options.public_ports,
                has_public_traffic,
                origins: sharing::parse_origins(&options.origins),
            })))
        };
        self.exposures.get_or(sandbox_id, read).await
    }
}

/// Whether an operator has allowed public traffic, for the gateway or for the namespace.
pub(crate) async fn allows_public_traffic(gateway: &Gateway, namespace: &str) -> bool {
    gateway.config().allow_public_traffic || Box::pin(gateway.rules(namespace)).await.public_traffic()
}

/// The response for a private port and for a missing sandbox alike. The status is E2B's.
fn private() -> ApiError {
    let message = format!(
        "this preview is private or does not exist; open its link with ?{LINK_PARAMETER}=, or send its preview token in \
         the header {TOKEN_HEADER}"
    );
    ApiError::new(Reason::PreviewPrivate, message)
}
