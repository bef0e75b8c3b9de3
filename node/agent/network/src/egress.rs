//! Applies the egress rules of sandboxes to the packet filter and to the proxy.
//!
//! While no proxy runs, the filter drops new connections, and redirects the rest to closed ports.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::{EgressPlan, SandboxSpec};
use sandkeeper_agent_shim::{read_record, write_record};
use sandkeeper_async::blocking;
use sandkeeper_egress::Policy;
use sandkeeper_proto::v1;

use super::port_filter::Filter;
use super::proxy::{Proxies, Refusals};
use super::{NetworkFault, Networks, RECORD_FILE, Record};

/// A sandbox's rules without their secrets, in its network's directory.
const PLAN_FILE: &str = "egress.pb";
/// How often the proxies are checked, and their counters read.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// What an agent keeps for sandboxes whose traffic goes through the proxy.
#[derive(Debug)]
pub(super) struct Proxied {
    pub(super) proxies: Arc<tokio::sync::Mutex<Proxies>>,
    refusals: Refusals,
    /// The policies that the packet filter is known to have.
    pub(super) filters: Mutex<HashMap<Ipv4Addr, Arc<Policy>>>,
    /// A log outlives its sandbox's network, so that it can explain an exit.
    logs: Mutex<HashMap<String, v1::EgressLog>>,
    /// Plans that have arrived before their generation was connected.
    early: Mutex<HashMap<String, EarlyPlan>>,
}

#[derive(Debug)]
struct EarlyPlan {
    generation: u64,
    plan: EgressPlan,
}

impl Proxied {
    pub(super) fn new(proxies: Proxies) -> Self {
        Self {
            refusals: proxies.refusals.clone(),
            filters: Mutex::default(),
            proxies: Arc::new(proxies.into()),
            logs: Mutex::default(),
            early: Mutex::default(),
        }
    }

    pub(super) async fn remove(&self, id: &str, address: Ipv4Addr) {
        self.filters.lock().remove(&address);
        if let Some(log) = Box::pin(self.proxies.lock().await.remove(id, address)).await {
            self.logs.lock().insert(id.to_owned(), log);
        }
    }

    pub(super) fn clear_log(&self, id: &str) {
        self.logs.lock().remove(id);
    }

    /// Pings the proxies for as long as this exists.
    pub(super) fn keep_pinging(&self) -> impl Future<Output = ()> + use<> {
        let proxies = Arc::downgrade(&self.proxies);
        async move {
            loop {
                tokio::time::sleep(PING_INTERVAL).await;
                let Some(proxies) = proxies.upgrade() else { return };
                if let Err(error) = proxies.lock().await.ping().await {
                    tracing::error!(%error, "cannot restart the egress proxy; retrying");
                }
            }
        }
    }
}

impl Networks {
    /// The plan that a sandbox starts with. Behind an upstream proxy, even one without rules has a plan.
    pub(super) fn first_plan(&self, spec: &SandboxSpec) -> Option<EgressPlan> {
        let open = || spec.egress_plan.clone().unwrap_or_default();
        spec.first_egress_plan().or_else(|| self.hub.proxies_web(spec.build).then(open))
    }

    /// Makes a sandbox with an image trust the authorities of this agent's network. A process has those of the host.
    pub fn add_authorities(&self, spec: &mut Arc<SandboxSpec>) {
        if let Some(authorities) = self.authorities.as_ref().filter(|_| !spec.image.is_empty()) {
            Arc::make_mut(spec).authority.get_or_insert_default().extend(["\n", authorities]);
        }
    }

    /// Replaces the rules of a sandbox, which may still be starting. After `Ok`, nothing that they forbid passes.
    pub async fn set_egress(&self, id: &str, generation: u64, plan: &EgressPlan) -> Result<(), NetworkFault> {
        let shared = self.state(id);
        let state = shared.lock().await;
        let result = if state.is_connected && state.generation.is_none_or(|own| own == generation) {
            self.change_egress(id, plan).await
        } else {
            let mut early = self.proxied.early.lock();
            if early.get(id).is_none_or(|known| known.generation <= generation) {
                early.insert(id.to_owned(), EarlyPlan { generation, plan: plan.clone() });
            }
            Ok(())
        };
        drop(state);
        self.prune_state(id, &shared);
        result
    }

    /// What the proxy has decided about a sandbox.
    pub async fn egress_log(&self, id: &str) -> v1::EgressLog {
        let live = async {
            // Each removal asks, and must not wait for the lock.
            self.addresses().get(id)?;
            // The address cannot pass to another sandbox under this lock.
            let mut proxies = self.proxied.proxies.lock().await;
            let address = self.addresses().get(id)?;
            proxies.log(address).await
        };
        live.await.or_else(|| self.proxied.logs.lock().get(id).cloned()).unwrap_or_default()
    }

    /// The queue of refusals for the audit log.
    pub fn refusals(&self) -> Refusals {
        self.proxied.refusals.clone()
    }

    /// The stored plan of a sandbox, which has no secrets. `None` if it has no network, or the plan cannot be read.
    pub async fn stored_egress(&self, id: &str) -> Option<v1::EgressPlan> {
        self.addresses().get(id)?;
        let path = self.dir.join(id).join(PLAN_FILE);
        let stored = blocking(move || files::read_if_there(&path)).await.ok()?;
        v1::EgressPlan::decode(&stored.unwrap_or_default()[..]).ok()
    }

    /// Drops what is kept after a sandbox's network is gone.
    pub fn forget_egress(&self, id: &str) {
        self.proxied.logs.lock().remove(id);
        self.proxied.early.lock().remove(id);
    }

    /// Applies a plan that has arrived while this generation was starting.
    pub(super) async fn apply_early_egress(&self, id: &str, generation: u64) -> Result<(), NetworkFault> {
        let early = self.proxied.early.lock().remove(id);
        let Some(early) = early.filter(|early| early.generation == generation) else { return Ok(()) };
        self.change_egress(id, &early.plan).await
    }

    /// Applies the stored rules again after a restart of the agent, which may have died while it changed them.
    pub(super) async fn resume_egress(&self, id: &str) -> Result<(), NetworkFault> {
        let path = self.dir.join(id).join(PLAN_FILE);
        let Some(stored) = blocking(move || files::read_if_there(&path)).await? else { return Ok(()) };
        let plan = v1::EgressPlan::decode(&stored[..]).map_err(|error| error.to_string());
        // The previous proxy has passed on the secrets, which are not stored.
        let address = self.addresses().get(id).unwrap_or(Ipv4Addr::UNSPECIFIED);
        let whole = self
            .proxied
            .proxies
            .lock()
            .await
            .plan(address)
            .filter(|whole| whole.digest > EgressPlan::UNKNOWN);
        let plan = plan.map(|stored| whole.filter(|whole| whole.digest == stored.digest).unwrap_or(stored));
        self.change_egress(id, &EgressPlan::or_closed(plan)).await
    }

    async fn change_egress(&self, id: &str, plan: &EgressPlan) -> Result<(), NetworkFault> {
        // Without either, the sandbox has no route out.
        let address = self.addresses().get(id).filter(|_| self.can_filter || self.hub.nat.is_some());
        let Some(address) = address else { return Ok(()) };
        let path = self.dir.join(id).join(RECORD_FILE);
        let read = path.clone();
        let record =
            blocking(move || read_record::<Record>(&read)).await.map_err(FileFault::of("read", &path))?;
        let proxies_web = self.hub.proxies_web(record.as_ref().is_some_and(|record| record.build));
        if let Some(record) = record.filter(|record| !record.filtered) {
            if plan.policy.is_open() && !proxies_web {
                return Ok(());
            }
            blocking(move || {
                write_record(&path, &Record { filtered: true, ..record }, Durability::UntilReboot)
            })
            .await?;
        }
        self.prepare_egress(id, address, plan, proxies_web).await?;
        // Running nft takes longer than the rest of a claim.
        let installed = self.proxied.filters.lock().remove(&address);
        let is_current = installed.is_some_and(|old| {
            old.needs_proxy() == plan.policy.needs_proxy() && old.networks().eq(plan.policy.networks())
        });
        if !is_current {
            let hub = self.hub.clone();
            let wanted = Filter { policy: Arc::clone(&plan.policy), proxies_web };
            let filter = move || netns::enter(&hub.path).and_then(|()| hub.filter(address, &wanted));
            self.change_networks("cannot change the sandbox's egress rules", filter).await?;
        }
        self.proxied.filters.lock().insert(address, Arc::clone(&plan.policy));
        Ok(())
    }

    /// Stores a plan and gives it to the proxy, before the packet filter changes.
    pub(super) async fn prepare_egress(
        &self,
        id: &str,
        address: Ipv4Addr,
        plan: &EgressPlan,
        proxies_web: bool,
    ) -> Result<(), NetworkFault> {
        let path = self.dir.join(id).join(PLAN_FILE);
        let stored = Arc::clone(&plan.stored);
        blocking(move || files::replace(&path, &stored, Durability::UntilReboot)).await?;
        let set = Box::pin(self.proxied.proxies.lock().await.set(id, address, plan, proxies_web)).await;
        set.map_err(NetworkFault::wrap("cannot start the egress proxy"))
    }
}
