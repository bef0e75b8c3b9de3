//! Applies the egress rules of sandboxes to the packet filter and to the proxy.
//!
//! The proxy is part of the agent's process. While that is down, the filter redirects to closed ports.

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use prost::Message as _;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::spec::EgressPlan;
use sandkeeper_agent_base::{metrics, netns};
use sandkeeper_agent_shim::shim::{read_record, write_record};
use sandkeeper_async::blocking;
use sandkeeper_egress::{Config, Log, Proxy};
use sandkeeper_proto::v1;
use tokio::runtime::Handle;

use super::{NetworkFault, Networks, Record, plan};

/// A sandbox's rules without their secrets, in its network's directory.
const PLAN_FILE: &str = "egress.pb";
/// The most connections through the proxy. They may also take at most half of the agent's file descriptors.
const MAX_CONNECTIONS: u64 = 16_384;

/// What an agent keeps for sandboxes whose traffic goes through the proxy.
#[derive(Debug, Default)]
pub(super) struct Proxied {
    /// It starts with the first such sandbox.
    proxy: tokio::sync::Mutex<Option<Arc<Proxy>>>,
    /// A log outlives its sandbox's network, so that it can explain an exit.
    logs: Mutex<HashMap<String, Log>>,
    /// Plans that have arrived before their generation was connected.
    early: Mutex<HashMap<String, (u64, EgressPlan)>>,
}

impl Proxied {
    pub(super) async fn remove(&self, address: Ipv4Addr) {
        if let Some(proxy) = &*self.proxy.lock().await {
            proxy.remove(address);
        }
    }

    pub(super) fn clear_log(&self, id: &str) {
        self.logs.lock().remove(id);
    }

    pub(super) async fn stop(&self) {
        self.proxy.lock().await.take();
    }
}

impl Networks {
    /// Replaces the rules of a sandbox, which may still be starting. After `Ok`, nothing that they forbid passes.
    pub async fn set_egress(&self, id: &str, generation: u64, plan: &EgressPlan) -> Result<(), NetworkFault> {
        let shared = self.place(id);
        let place = shared.lock().await;
        let result = if place.is_connected && place.generation.is_none_or(|own| own == generation) {
            self.change_egress(id, plan).await
        } else {
            let mut early = self.proxied.early.lock();
            if early.get(id).is_none_or(|(known, _)| *known <= generation) {
                early.insert(id.to_owned(), (generation, plan.clone()));
            }
            Ok(())
        };
        drop(place);
        self.forget(id, &shared);
        result
    }

    /// What the proxy has decided about a sandbox.
    pub fn egress_log(&self, id: &str) -> v1::EgressLog {
        self.proxied.logs.lock().get(id).map(Log::read).unwrap_or_default()
    }

    /// Drops what is kept after a sandbox's network is gone.
    pub fn forget_egress(&self, id: &str) {
        self.proxied.logs.lock().remove(id);
        self.proxied.early.lock().remove(id);
    }

    /// Applies a plan that has arrived while this generation was starting.
    pub(super) async fn apply_early_egress(&self, id: &str, generation: u64) -> Result<(), NetworkFault> {
        let early = self.proxied.early.lock().remove(id).filter(|(own, _)| *own == generation);
        let Some((_, plan)) = early else { return Ok(()) };
        self.change_egress(id, &plan).await
    }

    /// Applies the stored rules again after a restart of the agent, which may have died while it changed them.
    pub(super) async fn resume_egress(&self, id: &str) -> Result<(), NetworkFault> {
        let path = self.dir.join(id).join(PLAN_FILE);
        let Some(stored) = blocking(move || files::read_if_there(&path)).await? else { return Ok(()) };
        let plan = v1::EgressPlan::decode(&stored[..]).map_err(|error| error.to_string());
        self.change_egress(id, &EgressPlan::or_closed(plan)).await
    }

    async fn change_egress(&self, id: &str, plan: &EgressPlan) -> Result<(), NetworkFault> {
        // Without either, the sandbox has no route out.
        let address = self.addresses().of(id).filter(|_| self.can_filter || self.hub.nat.is_some());
        let Some(address) = address else { return Ok(()) };
        let (path, is_open) = (self.dir.join(id).join("network.json"), plan.policy.is_open());
        let is_filtered = blocking(move || -> Result<_, FileFault> {
            let record = read_record::<Record>(&path).map_err(FileFault::of("read", &path))?;
            match record {
                Some(record) if !record.filtered && is_open => return Ok(false),
                Some(record) => {
                    write_record(&path, &Record { filtered: true, ..record }, Durability::UntilReboot)?
                }
                None => {}
            }
            Ok(true)
        });
        if !is_filtered.await? {
            return Ok(());
        }
        self.prepare_egress(id, address, plan).await?;
        let (hub, policy) = (self.hub.clone(), Arc::clone(&plan.policy));
        let filter = move || netns::enter(&hub.path).and_then(|()| hub.filter(address, &policy));
        self.change_networks("cannot change the sandbox's egress rules", filter).await
    }

    /// Stores a plan and gives it to the proxy, before the packet filter changes.
    pub(super) async fn prepare_egress(
        &self,
        id: &str,
        address: Ipv4Addr,
        plan: &EgressPlan,
    ) -> Result<(), NetworkFault> {
        let (path, stored) = (self.dir.join(id).join(PLAN_FILE), Arc::clone(&plan.stored));
        blocking(move || files::replace(&path, &stored, Durability::UntilReboot)).await?;
        let proxy = if plan.policy.needs_proxy() {
            self.proxy().await?
        } else {
            // It still carries the connections of an earlier plan.
            self.proxied.proxy.lock().await.clone().filter(|proxy| proxy.knows(address))
        };
        if let Some(proxy) = proxy {
            let log = self.proxied.logs.lock().entry(id.to_owned()).or_default().clone();
            proxy.set_policy(address, Arc::clone(&plan.policy), &log).await;
        }
        Ok(())
    }

    /// `None`: the agent allows no egress.
    async fn proxy(&self) -> Result<Option<Arc<Proxy>>, NetworkFault> {
        let Some(nat) = &self.hub.nat else { return Ok(None) };
        let mut proxy = self.proxied.proxy.lock().await;
        if proxy.is_none() {
            let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
            let config = Config {
                address: plan::gateway(self.hub.subnet),
                subnet: self.hub.subnet,
                name_servers: nat.dns.clone(),
                allowed_private: nat.allow.clone(),
                upstream: nat.proxy.clone().map(|proxy| (proxy, Handle::current())),
                max_connections: MAX_CONNECTIONS.min(open_files / 4) as usize,
                count: metrics::count_egress,
            };
            let hub = self.hub.path.clone();
            let start = move || -> io::Result<_> { netns::enter(&hub).and_then(|()| Proxy::start(config)) };
            *proxy = Some(Arc::new(self.change_networks("cannot start the egress proxy", start).await?));
        }
        Ok(proxy.clone())
    }
}
