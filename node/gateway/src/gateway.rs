//! What all routes share: the connection to the cluster, the settings and the signing key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use parking_lot::{Mutex, RwLock};
use sandkeeper_client::{Ceilings, Client, ClientError, Reason, v1};
use sandkeeper_telemetry::trace;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admission::Capacity;
use crate::cache::Cache;
use crate::config::Config;
use crate::error::ApiError;
use crate::telemetry::audit;
use crate::telemetry::metrics::Metrics;
use crate::template_id::template_id;
use crate::tokens::identities::Identities;
use crate::tokens::lookups::Lookups;
use crate::tokens::providers::Providers;
use crate::tokens::signing::{Issuer, SigningKey};

/// For how many sandboxes [`SandboxFacts`] is cached. A full cache is emptied.
const CACHED_SANDBOXES: usize = 65_536;
const RULES_CACHED_FOR: Duration = Duration::from_secs(1);

/// A gateway. It is cheap to clone.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

/// The properties of a sandbox that never change during its life.
#[derive(Clone)]
pub(crate) struct SandboxFacts {
    pub namespace: String,
    /// See [`template_id`].
    pub template: String,
}

impl From<&v1::Sandbox> for SandboxFacts {
    fn from(sandbox: &v1::Sandbox) -> Self {
        Self { namespace: sandbox.namespace.clone(), template: template_id(sandbox) }
    }
}

struct Shared {
    capacity: Capacity,
    config: Config,
    client: Client,
    key: RwLock<SigningKey>,
    /// By namespace.
    rules: Cache<Arc<v1::SandboxRules>, !>,
    identities: Identities,
    providers: Providers,
    /// By sandbox id. Warm instances are left out, because a claim may change their namespace.
    facts: Mutex<HashMap<String, SandboxFacts>>,
    lookups: Lookups,
    metrics: Metrics,
    in_progress: TaskTracker,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

impl Gateway {
    /// Creates a gateway. `client` must have credentials with the role `gateway`. Its deadline is how long a request waits
    /// for a cluster or an agent that does not respond.
    pub fn new(config: Config, client: Client, key: SigningKey) -> Self {
        let client = if trace::is_enabled() {
            client.with_middleware(trace::grpc::send).with_write_hook(trace::grpc::multiplexed)
        } else {
            client
        };
        let deadline = client.deadline();
        Self(Arc::new(Shared {
            capacity: Capacity::new(&config),
            providers: Providers::default(),
            config,
            client,
            key: key.into(),
            rules: Cache::new(RULES_CACHED_FOR),
            identities: Identities::new(deadline),
            facts: Mutex::default(),
            lookups: Lookups::new(deadline),
            metrics: Metrics::new(),
            in_progress: TaskTracker::new(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    pub(crate) fn config(&self) -> &Config {
        &self.0.config
    }

    pub(crate) fn key(&self) -> SigningKey {
        self.0.key.read().clone()
    }

    /// Switches to the signing key that the cluster keeps with the gateway's token, so that issued tokens outlive a
    /// rotation. If there is none yet, `offered` becomes that key. After an error, the key is unchanged.
    pub async fn keep_signing_key(&self, offered: &SigningKey) -> Result<(), ClientError> {
        let kept = self.0.client.keep_signing_key(offered.bytes()).await?;
        *self.0.key.write() = SigningKey::from_bytes(&kept.key);
        Ok(())
    }

    /// The limits for the defaults that the gateway gives to a sandbox of `namespace`.
    pub(crate) async fn ceilings(&self, namespace: &str) -> Ceilings {
        Ceilings::from(&*self.rules(namespace).await)
    }

    /// The rules of a namespace's quota. If they cannot be read, there are none: the cluster enforces its limits anyway,
    /// and no port becomes public.
    pub(crate) async fn rules(&self, namespace: &str) -> Arc<v1::SandboxRules> {
        let read = async {
            let Ok(client) = self.0.client.acting_for(namespace, "defaults") else {
                return Ok(Arc::default());
            };
            Ok(Arc::new(Box::pin(client.sandbox_rules(namespace)).await.unwrap_or_default()))
        };
        let Ok(rules) = self.0.rules.get_or(namespace, read).await;
        rules
    }

    pub(crate) fn identities(&self) -> &Identities {
        &self.0.identities
    }

    pub(crate) fn providers(&self) -> &Providers {
        &self.0.providers
    }

    pub(crate) fn capacity(&self) -> &Capacity {
        &self.0.capacity
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// A client with the gateway's own credentials. Requests that carry a token must use that instead.
    pub(crate) fn own_client(&self) -> &Client {
        &self.0.client
    }

    /// Counts the requests, WebSockets and SSH connections that a shutdown waits for. It is closed when that begins.
    pub(crate) fn in_progress(&self) -> &TaskTracker {
        &self.0.in_progress
    }

    /// Whether a shutdown has begun. The gateway still serves, but asks for no more traffic.
    pub(crate) fn is_draining(&self) -> bool {
        self.0.in_progress.is_closed()
    }

    /// Cancelled when a shutdown waits no longer. Endless responses and background tasks must end then.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.0.stopping
    }

    /// The owner of all background tasks.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.0.tasks
    }

    /// A client with a user's rights in `namespace` and all of the gateway's grants, for a request that the gateway has
    /// authorized itself. Events record `actor`.
    pub(crate) fn acting_in(&self, namespace: &str, actor: &str) -> Result<Client, ApiError> {
        let client = audit::attributed(&self.0.client).acting_for(namespace, actor);
        client.map_err(|error| ApiError::invalid("namespace", error))
    }

    /// Like [`Self::acting_in`], but the client has only those grants that `issuer` has too, and its calls end with the
    /// issuer's token.
    pub(crate) fn acting_for(
        &self,
        namespace: &str,
        actor: &str,
        issuer: &Issuer,
    ) -> Result<Client, ApiError> {
        let client = self.acting_in(namespace, actor)?.with_acting_grants(issuer.grants());
        let Some(id) = issuer.token_id() else { return Ok(client) };
        client.with_acting_token(id).map_err(|error| ApiError::unauthenticated(error.to_string()))
    }

    /// Reads a sandbox of any namespace with the gateway's own credentials. Check the request's rights before you reveal
    /// anything about it.
    pub(crate) async fn look_up(&self, sandbox_id: &str) -> Result<v1::Sandbox, ApiError> {
        let is_known = self.0.facts.lock().contains_key(sandbox_id);
        let _permit = self.0.lookups.acquire(is_known).await?;
        self.read(sandbox_id).await
    }

    async fn read(&self, sandbox_id: &str) -> Result<v1::Sandbox, ApiError> {
        let found = self.0.client.get(by_id(sandbox_id), v1::ReadOptions::default()).await;
        let found = found.map_err(|error| match ApiError::from(error) {
            error if matches!(error.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                tracing::error!(error = error.message, "the cluster rejects the gateway's own credentials");
                let message = "the cluster rejects the gateway's own credentials; see the gateway's log";
                ApiError::new(Reason::GatewayUnauthenticated, message)
            }
            error => error,
        })?;
        let sandbox = found.sandbox.unwrap_or_default();
        self.remember(&sandbox);
        Ok(sandbox)
    }

    /// Describes a sandbox, which may no longer exist.
    pub(crate) async fn sandbox_facts(&self, sandbox_id: &str) -> Result<SandboxFacts, ApiError> {
        let cached = self.0.facts.lock().get(sandbox_id).cloned();
        match cached {
            Some(facts) => Ok(facts),
            None => Ok(SandboxFacts::from(&self.read(sandbox_id).await?)),
        }
    }

    /// Caches what [`Self::sandbox_facts`] returns, so that it needs no call.
    pub(crate) fn remember(&self, sandbox: &v1::Sandbox) {
        if sandbox.warm {
            return;
        }
        let mut facts = self.0.facts.lock();
        if facts.len() >= CACHED_SANDBOXES {
            facts.clear();
        }
        facts.insert(sandbox.sandbox_id.clone(), sandbox.into());
    }
}

/// Refers to a sandbox by its id.
pub(crate) fn by_id(sandbox_id: &str) -> v1::SandboxRef {
    v1::SandboxRef { sandbox_id: sandbox_id.to_owned(), ..v1::SandboxRef::default() }
}

/// Refers to a sandbox by its id and its namespace.
pub(crate) fn reference(sandbox: &v1::Sandbox) -> v1::SandboxRef {
    v1::SandboxRef { namespace: sandbox.namespace.clone(), ..by_id(&sandbox.sandbox_id) }
}
