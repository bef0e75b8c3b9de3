//! How sandboxes are connected.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! ```text
//!  the machine's network      the agent's own, `sandkeeper-TAG`       a sandbox's, `sandkeeper-TAG-ID`
//!
//!  host port ── forwarder ──► bridge, gateway ─── isolated port ───── eth0, its address
//!               listens here, dials from there
//! ```
//! The bridge has a dedicated network namespace. A sandbox therefore reaches neither the host's programs nor other
//! sandboxes, its addresses cannot collide, and the host's interfaces, routes and filters are unchanged. The two
//! networks are linked only if sandboxes have egress ([`nat`]).
//!
//! A resource is recorded before it is created, and its record is removed last. `DATA/network/<sandbox_id>/` has
//! `network.json` and the forwarder's files. After a crash at any point, these files and the namespace names show what
//! to resume and what to remove.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

mod access;
pub mod config;
mod dns;
mod egress;
mod error;
pub mod firewall;
mod forwarder;
mod host_forwarding;
mod hub;
mod links;
mod nat;
mod open_firewall;
mod pasta;
mod plan;
mod port_filter;
mod prepare;
pub(crate) mod proxy;
mod recovery;
mod spares;
pub mod stages;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::nesting::namespaces;
use sandkeeper_agent_shim::{Forwarding, VERSION, read_record, write_record};
use sandkeeper_async::blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::access::{Connection, GuestNetwork, TAP};
use self::dns::relay::DnsRelay;
pub use self::error::{NetworkFault, SetupError};
use self::forwarder::{Forwarder, Supervisor};
use self::host_forwarding::HostForwarding;
use self::hub::Hub;
use self::nat::Nat;
pub use self::plan::unusable as unusable_subnet;
use self::plan::{Addresses, Names};
pub use self::prepare::check_egress;
pub use self::prepare::spare_subnet;
pub use self::proxy::{RefusalBatch, Refusals};
use crate::config::NetworkConfig;

/// The most concurrent namespace changes. The kernel serializes them.
const CONCURRENT_CHANGES: usize = 4;
/// The file with a sandbox's [`Record`], in its directory.
const RECORD_FILE: &str = "network.json";
/// The sandboxes' resolver configuration, in the agent's data directory.
const RESOLV_CONF: &str = "resolv.conf";

/// A sandbox that is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attached {
    /// The network namespace to start it in; `None`: the host's, or a new one ([`Networks::adopt`]).
    pub namespace: Option<PathBuf>,
    /// The file for its /etc/resolv.conf. `None`: the host's, or the image's.
    pub resolv_conf: Option<PathBuf>,
    /// A filter outside the sandbox drops its packets with a forged source or a forbidden destination.
    pub is_filtered: bool,
}

/// What was created for a sandbox. It is stored in [`RECORD_FILE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    version: u32,
    /// The boot in which it was created. Nothing survives a reboot.
    boot_id: String,
    /// Its address; `None`: it is not connected.
    address: Option<Ipv4Addr>,
    /// Whether it has a forwarder.
    published: bool,
    /// Whether its port of the bridge has a filter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    filtered: bool,
    /// Whether it runs a build.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    build: bool,
}

/// The networks of one agent's sandboxes.
#[derive(Debug)]
pub struct Networks {
    dir: PathBuf,
    boot_id: String,
    names: Names,
    /// The resolv.conf of sandboxes with egress.
    resolv_conf: Option<PathBuf>,
    hub: Hub,
    publish_address: Option<IpAddr>,
    /// See [`NetworkConfig::authorities`].
    authorities: Option<String>,
    /// Whether this host can filter the ports of the bridge.
    can_filter: bool,
    /// Whether sandboxes control their own kernels, so that every port needs a filter.
    has_guests: bool,
    ids: IdMap,
    /// Whether networks are prepared ahead, as [`spares`]. The agent then creates all of them, also for containers
    /// with a user namespace.
    has_spares: bool,
    spares: Mutex<Vec<spares::Spare>>,
    replenishing: tokio::sync::Mutex<()>,
    /// Whether the hub is known to exist. Locked while it is created or removed.
    hub_exists: tokio::sync::Mutex<bool>,
    /// The program that has the forwarder as a subcommand.
    program: PathBuf,
    states: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<NetworkState>>>>,
    addresses: Mutex<Addresses>,
    connections: tokio::sync::Mutex<access::Snapshot>,
    proxied: egress::Proxied,
    permits: Semaphore,
    tasks: TaskTracker,
    released: CancellationToken,
}

/// The state of one sandbox's network. Its lock is held during changes.
#[derive(Debug, Default)]
struct NetworkState {
    /// Whether the network is known to exist.
    attached: bool,
    /// It is linked to the bridge.
    is_connected: bool,
    /// The generation that it belongs to. It is unknown after a restart of the agent.
    generation: Option<u64>,
    /// It was linked to the bridge when it was created.
    was_linked: bool,
    supervisor: Option<Supervisor>,
}

impl Networks {
    /// Creates only a directory, and reads which addresses are in use. `data_dir` must be absolute.
    pub async fn open(
        data_dir: &Path,
        boot_id: &str,
        program: &Path,
        config: &NetworkConfig,
    ) -> Result<Self, NetworkFault> {
        if let Some(address) = config.publish_address {
            let failure = format!("cannot publish ports on {address} (--publish-address)");
            tokio::net::TcpListener::bind((address, 0)).await.map_err(NetworkFault::wrap(failure))?;
        }
        let dir = data_dir.join("network");
        let mut addresses = Addresses::new(config.subnet);
        let networks = dir.clone();
        let boot = boot_id.to_owned();
        let records = blocking(move || -> Result<_, FileFault> {
            files::create_private_directory(&networks)?;
            let mut records = Vec::new();
            for id in sandbox_ids(&networks)? {
                let dir = networks.join(&id);
                let path = dir.join(RECORD_FILE);
                match read_record::<Record>(&path).map_err(FileFault::of("read", &path))? {
                    // After a reboot, its process ids and namespaces are invalid.
                    Some(record) if record.boot_id != boot => files::remove(&dir)?,
                    Some(Record { address: Some(address), .. }) => records.push((id, address)),
                    _ => {}
                }
            }
            Ok(records)
        });
        for (id, address) in records.await? {
            addresses.insert(&id, address);
        }
        let names = Names::new(data_dir);
        let hub = Hub {
            path: netns::path(names.hub()),
            subnet: config.subnet,
            uplink: names.uplink(),
            nat: if config.nat {
                Some(prepare_nat(data_dir, names.uplink(), config.clone()).await?)
            } else {
                None
            },
            host_forwarding: HostForwarding::new(data_dir, boot_id),
            dns_relay: DnsRelay::new(program, data_dir),
        };
        let proxied = egress::Proxied::new(proxy::Proxies::open(program, data_dir, hub.clone()).await?);
        let tasks = TaskTracker::new();
        let released = CancellationToken::new();
        if config.nat {
            tasks.spawn(released.clone().run_until_cancelled_owned(proxied.keep_pinging()));
        }
        Ok(Self {
            resolv_conf: config.nat.then(|| data_dir.join(RESOLV_CONF)),
            hub,
            publish_address: config.publish_address,
            authorities: config.authorities.clone(),
            can_filter: netns::on_a_thread(port_filter::probe).await.is_ok(),
            has_guests: false,
            ids: IdMap::Identity,
            has_spares: false,
            spares: Mutex::default(),
            replenishing: tokio::sync::Mutex::default(),
            hub_exists: tokio::sync::Mutex::new(false),
            names,
            dir,
            boot_id: boot_id.to_owned(),
            program: program.to_owned(),
            states: Mutex::default(),
            addresses: Mutex::new(addresses),
            connections: tokio::sync::Mutex::default(),
            proxied,
            permits: Semaphore::new(CONCURRENT_CHANGES),
            tasks,
            released,
        })
    }

    /// Sets how the ids of sandboxes map to the host's.
    pub fn with_ids(self, ids: IdMap) -> Self {
        Self { ids, ..self }
    }

    /// Whether this host can filter what a sandbox sends.
    pub fn can_filter(&self) -> bool {
        self.can_filter
    }

    /// What [`Self::attach`] is going to return.
    pub fn planned(&self, spec: &SandboxSpec) -> Attached {
        let own = || netns::path(&self.names.of_sandbox(&spec.sandbox_id));
        // Egress rules need the filter only if there is egress. Setuid programs need it for raw sockets.
        let has_rules = self.first_plan(spec).is_some();
        let needs_filter = self.has_guests || spec.nesting() || (has_rules && self.hub.nat.is_some());
        let may_use_filter = (has_rules || spec.allow_setuid) && self.can_filter;
        Attached {
            is_filtered: spec.network == NetworkMode::Bridge && (needs_filter || may_use_filter),
            namespace: (spec.network != NetworkMode::Host
                && (self.has_spares || self.ids == IdMap::Identity))
                .then(own),
            resolv_conf: self.resolv_conf.clone().filter(|_| spec.network == NetworkMode::Bridge),
        }
    }

    /// Creates a sandbox's network, replacing leftovers of an earlier generation. A failure leaves nothing. Its ports
    /// are closed until [`Self::connect`]. `until`: the FIFO that its guard will hold open. The forwarder exits when
    /// that closes.
    pub async fn attach(&self, spec: &SandboxSpec, until: &Path) -> Result<Attached, SetupError> {
        if spec.network == NetworkMode::Host {
            if spec.first_egress_plan().is_some() {
                return Err(SetupError::new(
                    "egress rules cannot be enforced on the host's network; use --network bridge",
                ));
            }
            return Ok(Attached::default());
        }
        let id = &spec.sandbox_id;
        let shared = self.state(id);
        let mut state = shared.lock().await;
        let result = match self.clear(id, &mut state).await {
            Ok(()) => self.create(spec, until, &mut state).await,
            Err(fault) => Err(SetupError::with_causes(&fault)),
        };
        let cleared = if result.is_err() { self.clear(id, &mut state).await } else { Ok(()) };
        drop(state);
        self.prune_state(id, &shared);
        cleared.map_err(|fault| SetupError::with_causes(&fault))?;
        result
    }

    /// Connects the network from [`Self::attach`], and opens its ports. After an error, [`Self::detach`] cleans up.
    pub async fn connect(&self, spec: &SandboxSpec) -> Result<(), SetupError> {
        if spec.network != NetworkMode::Bridge {
            return Ok(());
        }
        let id = &spec.sandbox_id;
        let shared = self.state(id);
        let mut state = shared.lock().await;
        if !state.was_linked {
            self.plug_in(spec).await.map_err(SetupError::with_source)?;
        }
        self.apply_early_egress(id, spec.generation)
            .await
            .map_err(|fault| SetupError::with_causes(&fault))?;
        state.is_connected = true;
        if !spec.ports.is_empty() {
            let forwarder = Forwarder::new(&self.dir.join(id), &self.program);
            forwarder.start().await?;
            state.supervisor = Some(Supervisor::new(id, forwarder, &self.released, &self.tasks));
        }
        Ok(())
    }

    /// Removes a sandbox's network. After `Ok`, its host ports and address are free. A missing network is not an error.
    pub async fn detach(&self, sandbox_id: &str) -> Result<(), NetworkFault> {
        let state = self.state(sandbox_id);
        let result = self.clear(sandbox_id, &mut *state.lock().await).await;
        self.prune_state(sandbox_id, &state);
        result
    }

    /// Leaves the networks running, and waits for changes in progress. An unused bridge is removed.
    pub async fn release(&self) {
        self.released.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.spares.lock().clear();
        if let Err(fault) = self.remove_hub().await {
            tracing::warn!(
                fault = with_causes(&fault),
                "cannot remove the agent's network; the next start will remove it"
            );
        }
    }

    /// Removes the bridge if no sandbox needs it. The next sandbox recreates it.
    async fn remove_hub(&self) -> Result<(), NetworkFault> {
        let mut exists = self.hub_exists.lock().await;
        let path = self.hub.path.clone();
        // A new user registers its `NetworkState` first, and then checks the hub under this lock.
        if self.states().is_empty() && blocking(move || netns::is_named(&path)).await {
            let hub = self.hub.clone();
            *exists = false;
            self.proxied.proxies.lock().await.keep_newest(0).await;
            self.change_networks("cannot remove the agent's network", move || hub.remove()).await?;
        }
        Ok(())
    }

    fn states(&self) -> MutexGuard<'_, BTreeMap<String, Arc<tokio::sync::Mutex<NetworkState>>>> {
        self.states.lock()
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        self.addresses.lock()
    }

    fn state(&self, id: &str) -> Arc<tokio::sync::Mutex<NetworkState>> {
        Arc::clone(self.states().entry(id.to_owned()).or_default())
    }

    /// Forgets an empty `NetworkState`, unless another task is about to use it.
    fn prune_state(&self, id: &str, state: &Arc<tokio::sync::Mutex<NetworkState>>) {
        let mut states = self.states();
        // One reference is the table's, and one the caller's.
        let unused = Arc::strong_count(state) == 2 && state.try_lock().is_ok_and(|state| !state.attached);
        if unused {
            states.remove(id);
        }
    }

    /// Allocates the sandbox's address, records it, and creates or names its namespace.
    async fn create(
        &self,
        spec: &SandboxSpec,
        until: &Path,
        state: &mut NetworkState,
    ) -> Result<Attached, SetupError> {
        let id = &spec.sandbox_id;
        let connected = spec.network == NetworkMode::Bridge;
        let published = connected && !spec.ports.is_empty();
        let filtered = self.planned(spec).is_filtered;
        // A spare has no filter.
        let spare = if connected { self.allocate(id, !filtered)? } else { None };
        let address = self.addresses().get(id);
        let record = Record {
            version: VERSION,
            boot_id: self.boot_id.clone(),
            address,
            published,
            filtered,
            build: spec.build,
        };
        // The record is written before the namespace exists, so that a restart finds what to remove.
        let dir = self.dir.join(id);
        let forwarder = Forwarder::new(&dir, &self.program);
        let forwarding = address.filter(|_| published).map(|address| Forwarding {
            version: VERSION,
            from: self.hub.path.clone(),
            address,
            listen: self.publish_address,
            ports: spec.published().map(|(port, host_port)| (host_port, port)).collect(),
            until: until.to_owned(),
            process: forwarder.process(),
        });
        let write = move || -> Result<(), FileFault> {
            fs::create_dir(&dir).map_err(FileFault::of("create", &dir))?;
            if let Some(forwarding) = forwarding {
                forwarder.write(&forwarding)?;
            }
            write_record(&dir.join(RECORD_FILE), &record, Durability::UntilReboot)
        };
        blocking(write).await.map_err(SetupError::with_source)?;
        state.attached = true;
        state.generation = Some(spec.generation);
        self.proxied.clear_log(id);
        state.was_linked = spare.is_some();
        let links_now = self.has_spares && !filtered && spec.first_egress_plan().is_none();
        match (spare, self.planned(spec).namespace) {
            (Some(spare), Some(path)) => {
                let named = netns::on_a_thread(move || {
                    netns::enter_open(&spare.namespace).and_then(|()| netns::name_own(&path))
                });
                named.await.map_err(|error| {
                    SetupError::new(format!("cannot create the sandbox's network: {error}"))
                })?;
            }
            (None, Some(_)) if spec.nesting() && !self.has_guests => {
                let program = self.program.clone();
                let ids = self.ids;
                self.set_up(spec, move |path| namespaces::create(&program, path, ids)).await?;
            }
            (None, Some(path)) if let Some(address) = address.filter(|_| links_now) => {
                self.ensure_hub().await.map_err(|fault| SetupError::with_causes(&fault))?;
                let created = self.create_linked(address, id, move || netns::name_own(&path)).await;
                created.map_err(|fault| SetupError::with_causes(&fault))?;
                state.was_linked = true;
            }
            (None, Some(_)) => self.set_up(spec, netns::create).await?,
            // The runtime creates the namespace, and `adopt` takes it over.
            (_, None) => {}
        }
        Ok(self.planned(spec))
    }

    /// Takes over the network namespace that the OCI runtime has created for the process `pid`, between [`Self::attach`]
    /// and [`Self::connect`]. Only a sandbox with a user namespace needs this. That namespace must own its network, or
    /// runc could neither mount its sysfs nor run further processes in it.
    pub async fn adopt(&self, spec: &SandboxSpec, pid: u32) -> Result<(), SetupError> {
        if spec.network == NetworkMode::Host {
            return Ok(());
        }
        self.set_up(spec, move |named| netns::adopt(pid, named)).await
    }

    /// Applies the settings of a sandbox's namespace. `enter` names it, and moves the calling thread into it.
    async fn set_up(
        &self,
        spec: &SandboxSpec,
        enter: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), SetupError> {
        let named = netns::path(&self.names.of_sandbox(&spec.sandbox_id));
        let ids = self.ids.for_sandbox(spec);
        let made = self.change_networks("cannot create the sandbox's network", move || {
            enter(&named)?;
            hub::configure_sandbox(ids)
        });
        made.await.map_err(SetupError::with_source)
    }

    /// Links a sandbox's network to the bridge.
    async fn plug_in(&self, spec: &SandboxSpec) -> Result<(), NetworkFault> {
        const FAILURE: &str = "cannot connect the sandbox's network";
        let id = &spec.sandbox_id;
        let plan = self.first_plan(spec);
        self.ensure_hub().await?;
        let address = self.addresses().get(id);
        let address = address.ok_or_else(|| NetworkFault::wrap(FAILURE)(io::ErrorKind::NotFound.into()))?;
        let proxies_web = self.hub.proxies_web(spec.build);
        if let Some(plan) = &plan {
            self.prepare_egress(id, address, plan, proxies_web).await?;
        }
        let policy = self.planned(spec).is_filtered.then(|| plan.unwrap_or_default().policy);
        let own = netns::path(&self.names.of_sandbox(id));
        let hub = self.hub.clone();
        let alias = id.clone();
        let filter = policy.clone().map(|policy| port_filter::Filter { policy, proxies_web });
        self.change_networks(FAILURE, move || {
            hub.plug_in(&File::open(own)?, address, filter.as_ref(), &alias)
        })
        .await?;
        if let Some(policy) = policy {
            self.proxied.filters.lock().insert(address, policy);
        }
        Ok(())
    }

    async fn ensure_hub(&self) -> Result<(), NetworkFault> {
        let mut exists = self.hub_exists.lock().await;
        if !*exists {
            self.open_firewall().await;
            let hub = self.hub.clone();
            self.change_networks("cannot create the agent's network", move || hub.create()).await?;
            *exists = true;
        }
        Ok(())
    }

    /// Runs a network change on a dedicated thread, with limited concurrency.
    async fn change_networks<T: Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, NetworkFault> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        netns::on_a_thread(work).await.map_err(NetworkFault::wrap(what))
    }

    /// Removes a sandbox's network. Its record is removed last.
    async fn clear(&self, id: &str, state: &mut NetworkState) -> Result<(), NetworkFault> {
        if let Some(supervisor) = state.supervisor.take() {
            supervisor.stop().await;
        }
        let dir = self.dir.join(id);
        let own = netns::path(&self.names.of_sandbox(id));
        let checked_dir = dir.clone();
        let named = own.clone();
        if blocking(move || checked_dir.exists() || netns::is_named(&named)).await {
            Forwarder::new(&dir, &self.program).stop().await?;
            let hub = self.hub.path.clone();
            let address = self.addresses().get(id);
            let record = dir.join(RECORD_FILE);
            if let Some(address) = address {
                self.proxied.remove(id, address).await;
            }
            // Deleting a link takes tens of milliseconds. The kernel does it in the background when the namespace ends.
            let may_defer = self.has_spares && self.addresses().has_plenty();
            self.change_networks("cannot remove the sandbox's network", move || {
                let filtered =
                    read_record::<Record>(&record).ok().flatten().is_some_and(|record| record.filtered);
                if let Some(address) = address.filter(|_| filtered || !may_defer)
                    && netns::exists(&hub)?
                {
                    netns::enter(&hub)?;
                    links::remove(&plan::link_name(address))?;
                    if filtered {
                        port_filter::remove(address)?;
                    }
                }
                netns::remove(&own)
            })
            .await?;
            blocking(move || files::remove(&dir)).await?;
        }
        self.addresses().release(id);
        state.attached = false;
        state.is_connected = false;
        Ok(())
    }
}

async fn prepare_nat(data_dir: &Path, uplink: String, config: NetworkConfig) -> Result<Nat, NetworkFault> {
    let resolv_conf = data_dir.join(RESOLV_CONF);
    let prepared = netns::on_a_thread(move || prepare::nat(&resolv_conf, &uplink, config));
    prepared.await.map_err(NetworkFault::wrap("cannot enable egress on this host (--network-nat)"))
}

/// The sandboxes that have a directory here.
fn sandbox_ids(dir: &Path) -> Result<Vec<String>, FileFault> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(dir).map_err(FileFault::of("list", dir))? {
        match entry.map_err(FileFault::of("list", dir))?.file_name().into_string() {
            Ok(id) => ids.push(id),
            Err(name) => tracing::warn!(?name, "ignoring a directory whose name is not a sandbox id"),
        }
    }
    Ok(ids)
}

#[cfg(test)]
mod tests;
