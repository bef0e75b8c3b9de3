//! The agent's egress proxies, which are [shared shims](sandkeeper_agent_shared_shim).
//!
//! The current one accepts. It has taken the listeners, rules and DNS answers from those of earlier runs, which keep only
//! their open connections. Architecture invariant: every proxy has acknowledged every change, or has been killed.

mod protocol;
mod refusals;
pub(crate) mod shim;

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use nix::sys::signal::Signal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::metrics;
use sandkeeper_agent_base::spec::EgressPlan;
use sandkeeper_agent_shim::ShimProcess;
use sandkeeper_async::blocking;
use sandkeeper_egress::{Log, UpstreamProxy};
use sandkeeper_proto::v1;
use tokio::time::{sleep, timeout};

use self::protocol::{Reach, Reply, Request, Response, Sandbox, Sandboxes, Settings};
pub use self::refusals::{RefusalBatch, Refusals};
use super::hub::Hub;
use sandkeeper_agent_shared_shim::message::Received;
use sandkeeper_agent_shared_shim::{Discovered, EGRESS, SharedShim, is_gone, message};

/// How long a proxy may take to respond, or to die.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most proxies of earlier runs. The oldest ones are killed.
const MAX_RETIRED: usize = 16;

pub(super) struct Proxies {
    shim: SharedShim,
    hub: Hub,
    /// Oldest first.
    running: Vec<ShimProcess>,
    current: Option<ShimProcess>,
    /// The agent has recovered or created its network.
    has_hub: bool,
    plans: HashMap<Ipv4Addr, v1::EgressPlan>,
    /// The ids of the sandboxes, by address.
    pub(super) ids: HashMap<Ipv4Addr, String>,
    pub(super) refusals: Refusals,
}

impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").field("running", &self.running).finish_non_exhaustive()
    }
}

impl Proxies {
    pub(super) async fn open(program: &Path, data_dir: &Path, hub: Hub) -> Result<Self, FileFault> {
        let Discovered { shim, running } = SharedShim::discover(EGRESS, program, data_dir).await?;
        let mut proxies = Self {
            shim,
            hub,
            running,
            current: None,
            has_hub: false,
            plans: HashMap::new(),
            ids: HashMap::new(),
            refusals: Refusals::default(),
        };
        proxies.keep_newest(if proxies.hub.nat.is_some() { MAX_RETIRED } else { 0 }).await;
        Ok(proxies)
    }

    /// Takes over from the proxies of earlier runs, if there are any. The hub must exist.
    pub(super) async fn take_over(&mut self) -> io::Result<()> {
        self.has_hub = true;
        if self.running.is_empty() { Ok(()) } else { self.ensure_current().await }
    }

    /// The plan of an address, with its secrets.
    pub(super) fn plan(&self, address: Ipv4Addr) -> Option<v1::EgressPlan> {
        self.plans.get(&address).cloned()
    }

    /// Returns when the connections that the plan forbids are closed.
    pub(super) async fn set(
        &mut self,
        id: &str,
        address: Ipv4Addr,
        plan: &EgressPlan,
        proxies_web: bool,
    ) -> io::Result<()> {
        self.take_over().await?;
        let needs_proxy = plan.policy.needs_proxy() || proxies_web;
        // A proxy may still carry the connections of an earlier plan.
        if self.hub.nat.is_none() || !(needs_proxy || self.plans.contains_key(&address)) {
            return Ok(());
        }
        self.ids.insert(address, id.to_owned());
        self.plans.insert(address, (*plan.whole).clone());
        let sandbox = Sandbox { plan: self.plan(address), ..Sandbox::default() };
        self.broadcast(&Request::Set, &Sandboxes::one(address, sandbox)).await;
        self.ensure_current().await
    }

    /// Closes the connections of an address, so that it can be reused. Returns its log.
    pub(super) async fn remove(&mut self, id: &str, address: Ipv4Addr) -> Option<v1::EgressLog> {
        self.ids.insert(address, id.to_owned());
        // Before it has taken over, this agent does not know which addresses are served.
        let may_be_served = self.plans.remove(&address).is_some() || self.current.is_none();
        let log = if may_be_served { self.read_log(&Request::Remove(address)).await } else { None };
        self.ids.remove(&address);
        self.refusals.flush(id);
        log
    }

    pub(super) async fn log(&mut self, address: Ipv4Addr) -> Option<v1::EgressLog> {
        self.read_log(&Request::Log(address)).await
    }

    /// Tells the proxies that the agent is alive, and replaces the current one if it has died.
    pub(super) async fn ping(&mut self) -> io::Result<()> {
        if self.plans.is_empty() && (self.running.is_empty() || !self.has_hub) {
            return Ok(());
        }
        let logs = self.broadcast(&Request::Ping, &Sandboxes::default()).await.sandboxes;
        // Retired proxies return their logs, which the current one takes over.
        if let Some(current) = self.current.filter(|_| !logs.all.is_empty()) {
            self.request(current, &Request::Set, &logs, Vec::new()).await?;
        }
        self.ensure_current().await
    }

    /// Kills all other proxies.
    pub(super) async fn keep_newest(&mut self, count: usize) {
        while self.running.len() > count {
            self.kill(self.running[0]).await;
        }
    }

    async fn read_log(&mut self, request: &Request) -> Option<v1::EgressLog> {
        let merged = Log::default();
        let mut reply = self.broadcast(request, &Sandboxes::default()).await;
        let (_, sandbox) = reply.sandboxes.all.pop_first()?;
        for log in sandbox.logs {
            merged.merge(log);
        }
        Some(merged.read())
    }

    async fn ensure_current(&mut self) -> io::Result<()> {
        let Some(nat) = self.hub.nat.clone().filter(|_| self.current.is_none()) else { return Ok(()) };
        let reach = Reach {
            hub: tokio::fs::metadata(&self.hub.path).await?.ino(),
            subnet: self.hub.subnet,
            allowed_private: nat.allow,
            upstream: nat.proxy.as_ref().map(UpstreamProxy::to_url),
        };
        // A proxy outlives the agent, so it needs no lifeline.
        let process = self.shim.spawn().await?.process;
        let Reply { mut sandboxes, listeners } =
            self.broadcast(&Request::Retire(reach.clone()), &Sandboxes::default()).await;
        self.running.push(process);
        for (address, plan) in &self.plans {
            sandboxes.all.entry((*address).into()).or_default().plan = Some(plan.clone());
        }
        self.plans = sandboxes
            .all
            .iter()
            .filter_map(|(address, sandbox)| Some(((*address).into(), sandbox.plan.clone()?)))
            .collect();
        let settings = Settings { hub: self.hub.path.clone(), name_servers: nat.dns, reach };
        self.request(process, &Request::Start(settings), &sandboxes, listeners).await?;
        self.current = Some(process);
        Ok(())
    }

    /// Sends a request to every proxy, and merges the replies. That of the newest proxy wins, but logs add up.
    async fn broadcast(&mut self, request: &Request, sandboxes: &Sandboxes) -> Reply {
        let mut merged = Reply::default();
        for process in self.running.clone() {
            let Ok(reply) = self.request(process, request, sandboxes, Vec::new()).await else { continue };
            for (address, mut sandbox) in reply.sandboxes.all {
                if let Some(earlier) = merged.sandboxes.all.remove(&address) {
                    sandbox.logs.extend(earlier.logs);
                }
                merged.sandboxes.all.insert(address, sandbox);
            }
            merged.listeners = reply.listeners;
        }
        merged
    }

    /// After an error, the proxy is dead.
    async fn request(
        &mut self,
        process: ShimProcess,
        request: &Request,
        sandboxes: &Sandboxes,
        files: Vec<OwnedFd>,
    ) -> io::Result<Reply> {
        let exchange = async {
            let mut socket = self.shim.connect_to(process).await?;
            message::send(&mut socket, request, sandboxes, files).await?;
            let Received { header: response, body: mut sandboxes, files } =
                message::read::<Response, Sandboxes>(&mut socket).await?;
            for ((protocol, outcome), count) in response.map_err(io::Error::other)? {
                metrics::count_egress(
                    protocol.try_into().unwrap_or_default(),
                    outcome.try_into().unwrap_or_default(),
                    count,
                );
            }
            for (address, refused) in std::mem::take(&mut sandboxes.refusals) {
                if let Some(id) = self.ids.get(&Ipv4Addr::from(address)) {
                    self.refusals.add(id, refused.entries);
                }
            }
            io::Result::Ok(Reply { sandboxes, listeners: files })
        };
        let result = timeout(TIMEOUT, Box::pin(exchange)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if let Err(error) = &result {
            if !is_gone(error) || self.current == Some(process) {
                tracing::warn!(process.pid, %error, "stopping an egress proxy, which ends its connections");
            }
            // A proxy that has missed a change would go on under the old rules.
            self.kill(process).await;
        }
        result
    }

    async fn kill(&mut self, process: ShimProcess) {
        blocking(move || process.signal(Signal::SIGKILL)).await;
        self.running.retain(|other| *other != process);
        if self.current == Some(process) {
            self.current = None;
        }
        // It relays nothing more, but its successor needs the ports.
        let dead = async {
            while self.shim.connect_to(process).await.is_ok() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = timeout(TIMEOUT, dead).await;
    }
}
