//! The state that every replica builds from the history.
//!
//! Determinism contract: the state depends only on the applied entries and their order, never on a clock, randomness,
//! hash table order or an address. Two replicas at the same revision are equal, record by record.
//!
//! Records (sandboxes, agents, requests, streams, volumes) are the source of truth. Everything else except the interner
//! is a derived index. Each `put_*` maintains its own indexes, so that none is missed. Cloning is O(1), because all
//! maps are persistent (`imbl`).

mod access;
mod bare;
mod catalog;
mod cluster;
mod collections;
#[cfg(debug_assertions)]
mod corrupt;
pub(crate) mod digest;
mod drain;
mod fleet;
mod index;
mod jobs;
mod layers;
mod listing;
mod queues;
mod requests;
mod sandbox;
pub(crate) mod snapshot;
mod templates;
mod usage;
mod volumes;

use std::ops::Bound;
use std::sync::Arc;

pub(crate) use access::egress::{EgressRecord, EgressTable};
pub use access::owners::Credentials;
pub(crate) use access::people::{Block, PeopleRecord};
pub(crate) use access::ssh::{SshRecord, SshTable};
pub(crate) use access::{AccessRecord, AccessTable};
pub(crate) use bare::packed;
pub use bare::{Impossible, NameIndex};
pub(crate) use catalog::CatalogRecord;
pub use catalog::{FoundImage, MAX_BASES};
pub use cluster::{Cluster, Restored};
pub use digest::hashed::Hashed;
pub use drain::Drain;
pub(crate) use drain::Leave;
pub use fleet::agent::{Agent, AgentStatus};
pub use fleet::devices::AgentDevice;
pub use fleet::mass_loss::TOGETHER_NANOS;
pub use fleet::pool_demand::PoolDemand;
use imbl::{OrdMap, OrdSet};
pub use jobs::{Job, JobGroup, JobProgress, JobQueue};
pub use layers::{LayerVersion, ReadableLayer};
pub use listing::{Facet, Listing, Search, StartOrder, StartPosition};
pub use requests::record::{BatchSandbox, RememberedBatch, RequestKey, RequestRecord, RequestResult};
pub(crate) use requests::stream::Stream;
pub use requests::stream::{StreamAnswer, StreamClient};
pub(crate) use sandbox::interner::Interner;
pub use sandbox::{Held, Phase, Sandbox, SandboxRecord, Status, Suspension};
pub(crate) use templates::Demand;
pub use templates::NamedTemplate;
pub use templates::warm::{MemorySnapshot, PoolStatus};
pub(crate) use templates::warm::{PoolSize, Readiness};
pub use usage::meters::Account;
pub(crate) use usage::meters::MeterRecord;
pub use usage::meters::{Consumption, USAGE_DAY, USAGE_HOUR, USAGE_HOURLY_DAYS};
pub use volumes::copies::CopyVerdict;
pub(crate) use volumes::record::OfferEffect;
pub use volumes::record::{Pin, Volume, VolumeSnapshot};
pub use volumes::references::Reference;
pub(crate) use volumes::root_files::RootFiles;
pub(crate) use volumes::store_digest;
pub use volumes::{DiskCapacity, VolumeKey};

use crate::access::Usage;
use crate::values::ids::{
    AgentId, Digest, Generation, Label, NameKey, Revision, SandboxId, SandboxName, StreamKey, Timestamp,
};

use crate::cluster::backups::Backups;
use crate::cluster::timeline::Timeline;
use crate::image_name::ClusterImage;
use crate::values::resources::Capacity;
use catalog::Catalogs;
use catalog::garbage::Uses;
use collections::counts::Counts;
use digest::{KeptSum, RecordSum};
use jobs::JobTable;
use listing::ListIndex;
use queues::quota::QuotaQueue;
use queues::{Queue, QueueKey};
use requests::table::RequestTable;
use templates::TemplateTable;
use templates::warm::WarmIndex;
use usage::meters::Meters;
use volumes::VolumeTable;

/// The replicated state of a cluster.
#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub struct State {
    pub(crate) revision: Revision,
    pub(crate) last_time: Timestamp,
    pub(crate) history: Digest,
    pub(crate) sum: KeptSum,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) sandboxes: OrdMap<SandboxId, Sandbox>,
    pub(crate) agents: OrdMap<AgentId, Agent>,
    pub(crate) requests: RequestTable,
    pub(crate) streams: OrdMap<StreamKey, Stream>,
    pub(crate) drains: OrdMap<AgentId, Drain>,
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) timeline: Option<Arc<Timeline>>,
    volumes: VolumeTable,
    pub(crate) access: AccessTable,
    templates: TemplateTable,
    jobs: JobTable,
    catalogs: Catalogs,
    uses: Uses,
    pub(crate) meters: Meters,
    // Indexes, kept by index.rs.
    /// The sandboxes that are not TERMINATING, by namespace and name.
    names: OrdMap<Label, OrdMap<NameKey, SandboxId>>,
    list_index: ListIndex,
    /// The TERMINATING sandboxes, by the name that they had.
    leaving: OrdSet<(SandboxName, SandboxId)>,
    /// The unreleased allocations of each agent.
    held: OrdMap<AgentId, OrdSet<(SandboxId, Generation)>>,
    /// See [`Sandbox::next_expiry`].
    expiries: OrdSet<(Timestamp, SandboxId)>,
    queues: OrdMap<QueueKey, Queue>,
    /// The queue of each waiting sandbox with volumes. It changes with the volumes.
    queue_keys: OrdMap<SandboxId, Arc<QueueKey>>,
    /// The number of sandboxes in the queues of each pool.
    waiting_counts: OrdMap<Label, usize>,
    quota_queues: OrdMap<Label, QuotaQueue>,
    waiting_for_quota: u64,
    /// The sandboxes of jobs that are not PENDING, by namespace.
    placed_jobs: OrdSet<(Label, SandboxId)>,
    /// How often sandboxes run or mount each cluster image.
    sandbox_images: Counts<ClusterImage>,
    /// See [`Status::wait_end`].
    wait_ends: OrdSet<(Timestamp, SandboxId)>,
    stream_ends: OrdSet<(Timestamp, StreamKey)>,
    /// The stored responses of all streams.
    stream_answer_count: usize,
    /// The schedulable agents of each pool that have a free slot, by their load.
    ready: OrdMap<Label, OrdSet<(u32, AgentId)>>,
    pools: OrdMap<Label, Pool>,
    /// See [`Agent::is_unsettled`].
    unsettled: OrdSet<AgentId>,
    recoverable: OrdSet<SandboxId>,
    /// The LOST sandboxes of jobs and builds.
    lost_work: OrdSet<SandboxId>,
    layers: layers::LayerIndex,
    /// The sandboxes that a secret or an egress policy may concern, by namespace.
    with_egress_options: OrdSet<(Label, SandboxId)>,
    /// What the sandboxes of each namespace use. The volume table counts storage.
    usage: OrdMap<Label, Usage>,
    /// The number of sandboxes in each phase.
    phases: [u64; Phase::ALL.len()],
    suspended: u64,
    /// The STOPPED sandboxes whose memory is saved.
    saved: u64,
    warm: WarmIndex,
    /// See [`crate::limits::MAX_KEPT_BYTES`].
    pub(crate) kept_bytes: u64,
    /// See [`Self::bare`].
    is_bare: bool,
    interner: Arc<Interner>,
}

/// The bytes of a table that all namespaces share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableBytes {
    pub total: u64,
    /// The part of one namespace.
    pub own: u64,
}

/// The agent counts of a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pool {
    /// Its agents.
    pub agents: usize,
    /// Those that are lost, cordoned or under pressure.
    pub unavailable: usize,
    /// Those that are under pressure.
    pub under_pressure: usize,
    /// Those that are READY and hold no allocation.
    pub empty: usize,
}

impl State {
    /// The state before the first event.
    pub fn new() -> Self {
        Self::default()
    }

    /// The revision of the last event; 0: none yet.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The time of the last event.
    pub fn last_time(&self) -> Timestamp {
        self.last_time
    }

    /// The chain over all entries.
    pub fn history_digest(&self) -> Digest {
        self.history
    }

    /// The digest of all records. Scans them all if the state does not maintain it, as in a decider's working copy.
    pub fn state_digest(&self) -> Digest {
        self.record_sum().digest()
    }

    /// Stops maintaining the digest and the list index, which no decision reads. Hashing is half the cost of applying.
    #[must_use]
    pub(crate) fn without_digest(self) -> Self {
        Self { sum: KeptSum::NONE, list_index: ListIndex::NONE, ..self }
    }

    /// The sum of all record digests. Scans all records if the state does not maintain it.
    pub fn record_sum(&self) -> RecordSum {
        self.sum.get().unwrap_or_else(|| {
            let mut sum = RecordSum::default();
            self.cluster.iter().for_each(|cluster| sum.add(cluster.digest()));
            self.agents.values().for_each(|agent| sum.add(agent.digest()));
            self.sandboxes.values().for_each(|sandbox| sum.add(sandbox.digest()));
            self.requests.iter().for_each(|(key, record)| sum.add(record.digest(&key)));
            self.streams.iter().for_each(|(key, stream)| stream.add_to(&mut sum, key));
            self.drains.iter().for_each(|(agent, drain)| sum.add(drain.digest(agent)));
            self.backups.iter().for_each(|backups| sum.add(backups.digest()));
            self.timeline.iter().for_each(|timeline| sum.add(timeline.digest()));
            self.volumes.add_to(&mut sum);
            self.access.add_to(&mut sum);
            self.templates().for_each(|template| sum.add(template.digest()));
            self.jobs().for_each(|job| sum.add(job.digest()));
            self.catalog_records().for_each(|record| sum.add(record.digest()));
            self.meters.records().for_each(|record| sum.add(record.digest()));
            sum
        })
    }

    /// The cluster; None before the first event.
    pub fn cluster(&self) -> Option<Cluster> {
        self.cluster
    }

    /// The version of the cluster; 0 before the first event.
    pub fn cluster_version(&self) -> u32 {
        self.cluster.map_or(0, |cluster| cluster.version)
    }

    /// A sandbox by its id.
    pub fn sandbox(&self, id: &SandboxId) -> Option<&Sandbox> {
        self.sandboxes.get(id)
    }

    /// The live sandbox of a name: neither TERMINATING nor gone.
    pub fn sandbox_named(&self, name: &SandboxName) -> Option<&Sandbox> {
        self.names.get(&name.namespace)?.get(&name.key()).map(|id| self.indexed_sandbox(id))
    }

    /// The TERMINATING sandbox that had a name: the newest, if there are several.
    pub fn sandbox_leaving(&self, name: &SandboxName) -> Option<&Sandbox> {
        let of_name = self.leaving.range((name.clone(), SandboxId::MIN)..).take_while(|(had, _)| had == name);
        of_name.map(|(_, id)| self.indexed_sandbox(id)).max_by_key(|sandbox| sandbox.created)
    }

    /// All sandboxes, by id.
    pub fn sandboxes(&self) -> impl Iterator<Item = &Sandbox> {
        self.sandboxes.values()
    }

    /// The ids of a namespace's sandboxes, in ascending order.
    pub fn sandbox_ids_in(&self, namespace: &Label) -> Vec<&SandboxId> {
        let leaving = self.leaving.range((SandboxName::first_in(namespace), SandboxId::MIN)..);
        let leaving = leaving.take_while(|(name, _)| name.namespace == *namespace).map(|(_, id)| id);
        let mut ids: Vec<_> =
            self.names.get(namespace).into_iter().flat_map(OrdMap::values).chain(leaving).collect();
        ids.sort_unstable();
        ids
    }

    /// Sandboxes whose id is greater than `after`, by id.
    pub fn sandboxes_after(&self, after: Option<&SandboxId>) -> impl Iterator<Item = &Sandbox> {
        let start = after.map_or(Bound::Unbounded, |id| Bound::Excluded(id.clone()));
        self.sandboxes.range((start, Bound::Unbounded)).map(|(_, sandbox)| sandbox)
    }

    /// The sandboxes that the leader must reschedule once it may: AUTO_RECREATE, and LOST or FAILED.
    pub fn recoverable(&self) -> impl Iterator<Item = &Sandbox> {
        self.recoverable.iter().map(|id| self.indexed_sandbox(id))
    }

    /// How many sandboxes there are.
    pub fn sandbox_count(&self) -> usize {
        self.sandboxes.len()
    }

    /// How many sandboxes are in a phase.
    pub fn count_in(&self, phase: Phase) -> u64 {
        self.phases[phase as usize]
    }

    /// How many of the RUNNING sandboxes are suspended.
    pub fn count_suspended(&self) -> u64 {
        self.suspended
    }

    /// How many of the STOPPED sandboxes have saved memory.
    pub fn count_saved(&self) -> u64 {
        self.saved
    }

    /// An agent by its name.
    pub fn agent(&self, id: &AgentId) -> Option<&Agent> {
        self.agents.get(id)
    }

    /// Whether an agent is LOST or removed.
    pub(crate) fn is_lost(&self, agent: &AgentId) -> bool {
        self.agent(agent).is_none_or(|agent| agent.status == AgentStatus::Lost)
    }

    /// All agents, by name.
    pub fn agents(&self) -> impl Iterator<Item = &Agent> {
        self.agents.values()
    }

    /// Agents whose id is greater than `after`, by id.
    pub fn agents_after(&self, after: Option<&AgentId>) -> impl Iterator<Item = &Agent> {
        let start = after.map_or(Bound::Unbounded, |id| Bound::Excluded(id.clone()));
        self.agents.range((start, Bound::Unbounded)).map(|(_, agent)| agent)
    }

    /// How many agents there are.
    pub fn agent_count(&self) -> usize {
        self.agents.len()
    }

    /// The sandbox and generation of each unreleased allocation on an agent, by sandbox id.
    pub fn held_by<'a>(&'a self, agent: &'a AgentId) -> impl Iterator<Item = (&'a Sandbox, Generation)> {
        let record = |(id, generation): &'a (SandboxId, Generation)| (self.indexed_sandbox(id), *generation);
        self.held.get(agent).into_iter().flatten().map(record)
    }

    /// Agents of a pool that have a free slot and may get new sandboxes, least loaded first, ties by name.
    pub(crate) fn ready_agents(&self, pool: &Label) -> impl DoubleEndedIterator<Item = &Agent> {
        self.ready
            .get(pool)
            .into_iter()
            .flatten()
            .map(|(_, id)| self.agents.get(id).expect("the ready index names agents of the state"))
    }

    /// How many [`Self::ready_agents`] a pool has.
    pub(crate) fn ready_count(&self, pool: &Label) -> usize {
        self.ready.get(pool).map_or(0, OrdSet::len)
    }

    /// The agent counts of a pool.
    pub(crate) fn pool(&self, pool: &Label) -> Pool {
        self.pools.get(pool).copied().unwrap_or_default()
    }

    /// LOST agents that have sandboxes not yet marked LOST.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &AgentId> {
        self.unsettled.iter()
    }

    /// The sandboxes that have expired at `now`, oldest first. Empty while a restore is unconfirmed: an expiry may have
    /// been extended since the backup, which only the agent knows.
    pub(crate) fn expired(&self, now: Timestamp) -> impl Iterator<Item = &Sandbox> {
        let is_confirmed = self.unconfirmed_restore().is_none();
        due(&self.expiries, now).take_while(move |_| is_confirmed).map(|id| self.indexed_sandbox(id))
    }

    /// Sandboxes that have waited too long for capacity, quota or confirmation at `now`.
    pub(crate) fn waited_too_long(&self, now: Timestamp) -> impl Iterator<Item = &Sandbox> {
        due(&self.wait_ends, now).map(|id| self.indexed_sandbox(id))
    }

    /// The first stream client whose record has expired at `now`.
    pub(crate) fn first_expired_stream(&self, now: Timestamp) -> Option<StreamKey> {
        due(&self.stream_ends, now).next().cloned()
    }

    /// The earliest time at which [`crate::Command::Housekeeping`] may have work. It is the time of the last event if a
    /// command left work unfinished, or if a sandbox is waiting for its quota or in a pool with a free slot.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let may_fit = || self.waiting_counts.keys().any(|pool| self.ready.contains_key(pool));
        if !self.unsettled.is_empty() || self.waiting_for_quota > 0 || may_fit() {
            return Some(self.last_time);
        }
        let firsts = [
            self.expiries.get_min().map(|(time, _)| *time).filter(|_| self.unconfirmed_restore().is_none()),
            self.wait_ends.get_min().map(|(time, _)| *time),
            self.requests.next_expiry(),
            self.stream_ends.get_min().map(|(time, _)| *time),
            self.next_drain(),
            self.next_pool_change(),
            self.lost_work().map(|(_, deadline)| deadline).min(),
            self.next_job_expiry(),
            self.next_login_expiry(),
        ];
        firsts.into_iter().flatten().min()
    }

    /// The total, allocated and free capacity of the fleet.
    pub fn capacity(&self) -> FleetCapacity {
        let mut fleet = FleetCapacity::default();
        for agent in self.agents.values() {
            fleet.total = fleet.total.plus(agent.spec.capacity);
            fleet.allocated = fleet.allocated.plus(agent.allocated);
            if agent.schedulable() {
                fleet.free = fleet.free.plus(agent.free());
            }
        }
        fleet
    }

    fn indexed_sandbox(&self, id: &SandboxId) -> &Sandbox {
        self.sandboxes.get(id).expect("indexes name sandboxes of the state")
    }
}

/// The capacity of all agents together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FleetCapacity {
    /// The capacity of all agents.
    pub total: Capacity,
    /// The sum of unreleased allocations.
    pub allocated: Capacity,
    /// The capacity available to new sandboxes, on agents that are READY and not cordoned.
    pub free: Capacity,
}

fn due<T: Ord + Clone>(index: &OrdSet<(Timestamp, T)>, now: Timestamp) -> impl Iterator<Item = &T> {
    index.iter().take_while(move |(time, _)| *time <= now).map(|(_, what)| what)
}
