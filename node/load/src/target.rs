//! The cluster under test, and the sandboxes that a run creates in it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_client::{Client, ClientError, Code, v1};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::error::LoadError;

/// The label of a run's sandboxes. Its value is the run's ID.
const LABEL: &str = "sandkeeper-bench";
/// The number of concurrent terminations during cleanup.
const CLEANERS: usize = 64;
/// A terminated sandbox is gone within this time, unless its agent does not respond.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(2);
/// The poll interval while waiting for all sandboxes to be gone.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The cluster under test. Clones belong to the same run.
#[derive(Clone, Debug)]
pub struct Target {
    clients: Arc<[Client]>,
    namespace: String,
    /// The ID that distinguishes this run's sandboxes.
    run: String,
    /// The number of names generated so far.
    names_used: Arc<AtomicU64>,
    pools: Option<Pools>,
}

/// The pools to fill, in order.
#[derive(Clone, Debug)]
struct Pools {
    names: Arc<[String]>,
    sandboxes_each: u64,
}

impl Target {
    /// Creates a target that uses these connections.
    ///
    /// # Panics
    /// If there are none.
    pub fn new(clients: Vec<Client>, namespace: String) -> Self {
        assert!(!clients.is_empty(), "a benchmark needs at least one client");
        let run = Uuid::new_v4().simple().to_string()[..8].to_owned();
        Self { clients: clients.into(), namespace, run, names_used: Arc::default(), pools: None }
    }

    /// Fills the pools in order, with `each` sandboxes per pool. If a pool has one agent, all callers contend for it.
    #[must_use]
    pub fn with_pools(self, pools: Vec<String>, each: u64) -> Self {
        Self { pools: Some(Pools { names: pools.into(), sandboxes_each: each }), ..self }
    }

    /// Uses new connections, and a gRPC call for each write.
    ///
    /// # Errors
    /// If a client cannot be built.
    pub fn with_plain_calls(self) -> Result<Self, LoadError> {
        let plain = |client: &Client| client.to_builder().multiplex_writes(false).build();
        let clients: Result<Arc<[Client]>, _> = self.clients.iter().map(plain).collect();
        Ok(Self { clients: clients.map_err(ClientError::from)?, ..self })
    }

    /// Makes a call on each connection, so that dialing is not measured and an unreachable cluster is reported early.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn check(&self) -> Result<(), LoadError> {
        for client in &*self.clients {
            client.revision().await?;
        }
        Ok(())
    }

    /// The connection of a caller.
    pub fn client(&self, caller: u16) -> &Client {
        &self.clients[usize::from(caller) % self.clients.len()]
    }

    /// The namespace of the run's sandboxes.
    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The create request for the next sandbox.
    pub(crate) fn next_create(&self) -> v1::CreateSandboxRequest {
        self.next_create_named("s")
    }

    /// The create request for the next sandbox, whose name ends with `last`.
    pub(crate) fn next_create_named(&self, last: &str) -> v1::CreateSandboxRequest {
        let number = self.names_used.fetch_add(1, Ordering::Relaxed);
        let pool = self.pools.as_ref().map(|Pools { names, sandboxes_each }| {
            let index = usize::try_from(number / sandboxes_each).unwrap_or(usize::MAX);
            names[index.min(names.len() - 1)].clone()
        });
        v1::CreateSandboxRequest {
            namespace: self.namespace.clone(),
            name: format!("bench-{}-{number}-{last}", self.run),
            command: vec!["sleep".to_owned(), "infinity".to_owned()],
            labels: self.label(),
            pool_ref: pool.unwrap_or_default(),
            ..Default::default()
        }
    }

    fn label(&self) -> BTreeMap<String, String> {
        [(LABEL.to_owned(), self.run.clone())].into()
    }

    /// Terminates every sandbox of this run, and waits until all are gone.
    ///
    /// # Errors
    /// If the cluster or an agent does not respond.
    pub async fn clean_up(&self) -> Result<(), LoadError> {
        let list = v1::ListSandboxesRequest {
            namespace: self.namespace.clone(),
            label_selector: self.label(),
            ..Default::default()
        };
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        loop {
            let mut sandboxes = self.clients[0].list_all(list.clone()).await?.sandboxes;
            if sandboxes.is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                let label = format!("{LABEL}={}", self.run);
                return Err(LoadError::NotGone { left: sandboxes.len(), after: CLEANUP_TIMEOUT, label });
            }
            // Skip those that are already terminating.
            sandboxes.retain(|sandbox| sandbox.phase() != v1::Phase::Terminating);
            if sandboxes.is_empty() {
                sleep(POLL_INTERVAL).await;
            }
            stream::iter((0..).zip(sandboxes))
                .map(|(number, sandbox)| self.terminate(number, sandbox.sandbox_id))
                .buffer_unordered(CLEANERS)
                .try_collect::<()>()
                .await?;
        }
    }

    async fn terminate(&self, number: usize, sandbox_id: String) -> Result<(), ClientError> {
        let request = v1::TerminateSandboxRequest { r#ref: Some(by_id(sandbox_id)), ..Default::default() };
        match self.clients[number % self.clients.len()].terminate(request).await {
            // The sandbox is already gone.
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            ended => ended.map(drop),
        }
    }
}

pub(crate) fn by_id(sandbox_id: String) -> v1::SandboxRef {
    v1::SandboxRef { sandbox_id, ..Default::default() }
}
