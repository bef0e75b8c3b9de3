//! Finds where a sandbox's published ports are.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::v1::Phase;
use sandkeeper_client::{Code, v1};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::rate::LookupRate;
use crate::cache::Cache;
use crate::gateway::Gateway;

/// It is shorter than the timeout of common resolvers, so that they get SERVFAIL instead of no response.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const CACHED_FOR: Duration = Duration::from_secs(1);
/// The most host names of agents that are resolved at once. Each takes a thread, and cannot be cancelled.
const RESOLVERS: usize = 16;

pub(super) type LookupError = Box<dyn Error + Send + Sync>;

/// Where a sandbox can be reached. It is empty if the sandbox has no published ports, or does not run.
#[derive(Clone, Debug, Default)]
pub(super) struct Location {
    /// The addresses of its agent.
    pub addresses: BTreeSet<IpAddr>,
    /// The host port for each published port.
    pub ports: BTreeMap<u16, u16>,
}

/// A source of locations.
pub(super) trait Locate {
    /// `None`: there is no such sandbox.
    fn locate(
        &self,
        namespace: &str,
        name: &str,
    ) -> impl Future<Output = Result<Option<Location>, LookupError>> + Send;
}

/// Reads locations from the cluster.
pub(super) struct Directory {
    gateway: Gateway,
    locations: Cache<Option<Location>, Arc<dyn Error + Send + Sync>>,
    rate: LookupRate,
    resolvers: Arc<Semaphore>,
}

impl Directory {
    pub(super) fn new(gateway: Gateway) -> Self {
        Self {
            gateway,
            locations: Cache::new(CACHED_FOR),
            rate: LookupRate::default(),
            resolvers: Arc::new(Semaphore::new(RESOLVERS)),
        }
    }

    async fn read(&self, namespace: &str, name: &str) -> Result<Option<Location>, LookupError> {
        self.rate.admit(namespace)?;
        let client = self.gateway.own_client().acting_for(namespace, "dns")?;
        let target =
            v1::SandboxRef { namespace: namespace.to_owned(), name: name.to_owned(), ..Default::default() };
        let sandbox = match client.get(target, v1::ReadOptions::default()).await {
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => {
                return Ok(None);
            }
            found => found?.sandbox.unwrap_or_default(),
        };
        // An agent that has lost its connection to the cluster may still serve its sandboxes' ports.
        let is_placed = matches!(sandbox.phase(), Phase::Running | Phase::Suspended | Phase::Lost);
        let endpoint = sandbox.endpoints.first().filter(|_| is_placed);
        let Some((host, _)) = endpoint.and_then(|endpoint| endpoint.rsplit_once(':')) else {
            return Ok(Some(Location::default()));
        };
        let ports = sandbox.exposed_ports.iter().filter_map(|port| {
            let host_port = sandbox.host_ports.get(port).unwrap_or(port);
            Some((u16::try_from(*port).ok()?, u16::try_from(*host_port).ok()?))
        });
        let ports = ports.collect();
        Ok(Some(Location { addresses: self.resolve(host.trim_matches(['[', ']'])).await?, ports }))
    }

    /// A host name is resolved here, because a CNAME record could not coexist with the SRV records.
    async fn resolve(&self, host: &str) -> Result<BTreeSet<IpAddr>, LookupError> {
        if let Ok(address) = host.parse() {
            return Ok(BTreeSet::from([address]));
        }
        let host = host.to_owned();
        let thread = Arc::clone(&self.resolvers).acquire_owned().await?;
        let resolved = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            (host.as_str(), 0).to_socket_addrs().map_err(|error| format!("cannot resolve {host}: {error}"))
        });
        Ok(resolved.await??.map(|address| address.ip()).collect())
    }
}

impl Locate for Directory {
    async fn locate(&self, namespace: &str, name: &str) -> Result<Option<Location>, LookupError> {
        let read = async { timeout(LOOKUP_TIMEOUT, Box::pin(self.read(namespace, name))).await? };
        let read = async { read.await.map_err(Arc::from) };
        Ok(self.locations.get_or(&format!("{name}.{namespace}"), read).await?)
    }
}
