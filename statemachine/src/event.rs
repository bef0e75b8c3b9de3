//! Events: the facts that are replicated and stored. They are only applied, never rejected.
//!
//! Persisted: variants are append-only, and new fields are tagged (`encoding/tags.rs`). Neither is proposed before the
//! cluster has the version that introduced it.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::access::AccessEvent;
use crate::access::actor::Actor;
use crate::access::egress_rules::EgressChange;
use crate::cluster::backups::BackupChange;
use crate::encoding::{tags, version_of_tags};
use crate::fleet::agent_spec::AgentSpec;
use crate::fleet::pressure::Pressure;
use crate::image::CatalogEvent;
use crate::image_name::ClusterImage;
use crate::job::JobEvent;
use crate::spec::named_template::{TemplateChange, TemplateEvent};
use crate::spec::network::Connection;
use crate::spec::options::ExpiryPolicy;
use crate::spec::shared_spec::{KeptLayer, SharedSpec};
use crate::spec::{FailurePolicy, SandboxSpec};
use crate::status::cause::StatusCause;
use crate::status::wait::Wait;
use crate::values::allotment::Allotment;
use crate::values::ids::{
    AgentId, Generation, Label, RequestId, Revision, SandboxId, SandboxName, StreamKey, Timestamp,
};
use crate::values::owner::Owner;
use crate::values::resources::Resources;
use crate::values::text_map::{Labels, TextMap};
use crate::version::{
    BACKUPS_SINCE, BOXES_SINCE, CALLBACKS_SINCE, DRAINS_SINCE, IMAGES_SINCE, INDEXES_SINCE, JOBS_SINCE,
    KEPT_FILES_SINCE, LAYERS_SINCE, PEOPLE_SINCE, PRESSURE_SINCE, REPAIRS_SINCE, TEAMS_SINCE,
    TEMPLATES_SINCE, TIME_CORRECTIONS_SINCE, VOLUMES_SINCE, WAITS_SINCE,
};
use crate::volume::{SnapshotEvent, VolumeEvent, VolumeSubject};

/// One fact. Its revision and time follow from its place in the entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The actor, reason and subject.
    pub header: Header,
    /// What happened.
    pub kind: EventKind,
}

impl Event {
    /// The oldest cluster version whose members can all read this event.
    pub fn min_cluster_version(&self) -> u32 {
        self.kind
            .min_cluster_version()
            .max(self.header.actor.min_cluster_version())
            .max(version_of_tags(self))
    }
}

/// The fields that all kinds of event share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Who caused it.
    pub actor: Actor,
    /// A human-readable reason. May be empty.
    pub reason: String,
    /// Why a sandbox enters its phase, unless that is the default.
    #[serde(with = "tags::Cause")]
    pub cause: Option<StatusCause>,
    /// The request that caused it, if one did.
    pub request: Option<RequestRef>,
    /// What it is about.
    pub subject: Subject,
    /// The revision of the previous event about the same volume or snapshot, or else sandbox, or else agent.
    pub previous: Revision,
}

/// The request that caused an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRef {
    /// Its id.
    pub id: RequestId,
    /// How to record the request. Set only on its first event.
    pub memory: Option<RequestMemory>,
}

/// How a request is recorded, so that a retry gets the original response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestMemory {
    /// The scope of the id: the caller's namespace, or None for agent and cluster requests.
    pub namespace: Option<Label>,
    /// A digest of the canonical form of the command.
    pub digest: [u8; 16],
    /// The retention in nanoseconds. It starts when the sandbox that the request created is gone, or else now.
    pub retention: i64,
    /// For a create in a stream, the client has the responses for all lower sequences. Otherwise 0.
    pub acknowledged_below: u64,
}

/// What an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The sandbox. Its name is included, because people read the history long after the sandbox is gone.
    pub sandbox: Option<(SandboxId, SandboxName)>,
    /// The volume or volume snapshot.
    #[serde(with = "tags::VolumeSubject")]
    pub volume: Option<Box<VolumeSubject>>,
    /// The owner of the sandbox, job, volume, snapshot or SSH key. The history outlasts their records.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// The agent.
    pub agent: Option<AgentId>,
}

impl Subject {
    /// A sandbox, and the agent that the event concerns, if any.
    pub fn of_sandbox(id: &SandboxId, name: &SandboxName, agent: Option<AgentId>) -> Self {
        Self { sandbox: Some((id.clone(), name.clone())), volume: None, owner: None, agent }
    }

    /// A volume or volume snapshot.
    pub fn of_volume(volume: VolumeSubject) -> Self {
        Self { volume: Some(Box::new(volume)), ..Self::default() }
    }

    /// An agent.
    pub fn of_agent(agent: &AgentId) -> Self {
        Self { agent: Some(agent.clone()), ..Self::default() }
    }
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// The first event of every history.
    ClusterCreated {
        /// Generated once. It is used to reject agents and peers of other clusters.
        cluster_id: Uuid,
        /// Gates new kinds of event.
        cluster_version: u32,
    },
    /// An agent registered for the first time, or with a changed spec.
    AgentRegistered(Box<AgentSpec>),
    /// The agent's heartbeats timed out.
    AgentLost,
    /// A lost agent came back with the same incarnation and spec.
    AgentReturned,
    /// The agent gets no new sandboxes.
    AgentCordoned,
    /// The agent may get new sandboxes again.
    AgentUncordoned,
    /// The agent was removed from the state. It holds no allocations.
    AgentRemoved {
        /// The number of allocations released in this entry, because the operator guaranteed that it is shut down.
        released: u64,
    },
    /// A sandbox was created, and is PENDING.
    SandboxCreated(Box<SandboxCreated>),
    /// A generation was allocated to the subject's agent.
    SandboxAllocated {
        /// The generation.
        generation: Generation,
        /// Its reservation and devices; never the default.
        #[serde(with = "tags::Allotment")]
        allotment: Option<Box<Allotment>>,
        /// Its network mode and host ports.
        connection: Connection,
    },
    /// The agent reported the sandbox as running.
    SandboxRunning {
        /// The current generation.
        generation: Generation,
        /// The `host:port` addresses of its exposed ports.
        endpoints: Vec<String>,
    },
    /// The current generation has ended, or the sandbox never got one. Its allocation is released.
    SandboxFailed {
        /// The released generation. None if none was held.
        released: Option<Generation>,
        /// Set if the workload exited.
        exit_code: Option<i32>,
    },
    /// The sandbox's agent is lost. The allocation is kept.
    SandboxLost,
    /// Mutable fields of the sandbox were updated.
    SandboxUpdated(SandboxUpdate),
    /// The sandbox needs a new generation. Existing allocations are held until they are confirmed gone.
    SandboxReset,
    /// The sandbox is terminating, and its name is free. If repeated, the event changes the grace period.
    SandboxTerminating {
        /// The time between SIGTERM and SIGKILL, in nanoseconds. None: the sandbox's own setting.
        grace: Option<i64>,
    },
    /// An obsolete generation is gone.
    AllocationReleased {
        /// The generation.
        generation: Generation,
    },
    /// The sandbox was removed from the state.
    SandboxRemoved {
        /// The last generation that was held, released by this event; None if nothing was held.
        released: Option<Generation>,
    },
    /// Prunes requests whose retention ends by `until`, oldest first, and then stream clients with their responses.
    RequestsPruned {
        /// The latest end of retention to prune.
        until: Timestamp,
        /// Pruning stops after this many records. A stream client is always pruned with all of its responses.
        limit: u32,
    },
    /// The agent confirmed that this generation runs under the lease that the policy now requires.
    SandboxLeaseConfirmed {
        /// The current generation.
        generation: Generation,
    },
    /// This state was restored from a backup and continues as a new cluster, without the old one's agents and peers.
    ClusterRestored {
        /// Generated by the restore.
        cluster_id: Uuid,
    },
    /// An operator confirmed the restored state.
    RestoreConfirmed,
    /// An operator told this cluster to take over the agents of another one.
    AgentsRehomed {
        /// The other cluster.
        from: Uuid,
    },
    /// An operator allowed recovery of this LOST agent's sandboxes, even though many agents were lost with it.
    AgentRecoveryResumed,
    /// These sandboxes, created by the preceding events, are the result of one request.
    BatchCreated {
        /// In the order of the request.
        sandboxes: Vec<SandboxId>,
    },
    /// A client opened a create stream, which supersedes its earlier ones.
    StreamOpened {
        /// The stream's client.
        stream: StreamKey,
        /// The client has the responses for all lower sequences.
        acknowledged_below: u64,
        /// When the client's record expires, unless its stream is reopened or kept alive.
        ends: Timestamp,
    },
    /// A create stream is still open.
    StreamKept {
        /// The stream's client.
        stream: StreamKey,
        /// The client has the responses for all lower sequences.
        acknowledged_below: u64,
        /// See [`EventKind::StreamOpened`].
        ends: Timestamp,
    },
    /// The agent gets no new sandboxes, and its current ones must leave (see [`crate::Drain`]). Since version 2.
    AgentDraining {
        /// The deadline. None: no deadline.
        deadline: Option<Timestamp>,
        /// Stop the sandboxes that remain at the deadline.
        terminate: bool,
    },
    /// All members support a newer cluster version, so the history may now use its features. Since version 3.
    ClusterUpgraded {
        /// The new version.
        cluster_version: u32,
    },
    /// The sandbox is stopping. It keeps its name and volumes. If repeated, the event shortens the grace period.
    SandboxStopping {
        /// The time between SIGTERM and SIGKILL, in nanoseconds. None: the sandbox's own setting.
        grace: Option<i64>,
    },
    /// A stopping sandbox has no allocation left.
    SandboxStopped,
    /// A stopping, stopped or failed sandbox waits for its next generation.
    SandboxStarted,
    /// Checkpoints go to this store.
    VolumeStoreConfigured {
        /// Its URL.
        url: String,
    },
    /// Something happened to a volume.
    Volume(Box<VolumeEvent>),
    /// Something happened to a volume snapshot.
    VolumeSnapshot(Box<SnapshotEvent>),
    /// Something happened to a token, a certificate, a quota, a secret, an egress policy or the security mode.
    Access(Box<AccessEvent>),
    /// The processes of its current generation are to be frozen. A STOPPED sandbox with saved memory counts as suspended.
    SandboxSuspended,
    /// A suspended sandbox is to continue.
    SandboxResumed,
    /// A create has claimed a warm instance, which gets this spec and these settings. The subject has its new name.
    SandboxClaimed(Box<SandboxCreated>),
    /// Something happened to a template.
    Template(Box<TemplateEvent>),
    /// Something happened to a job.
    Job(JobEvent),
    /// Its memory is saved, and its current generation is released. It is STOPPED.
    SandboxSaved {
        /// The generation.
        generation: Generation,
    },
    /// A sandbox that is being saved is to continue afterwards.
    SandboxResuming,
    /// Something happened to blobs, cluster images or builds.
    Catalog(Box<CatalogEvent>),
    /// An agent is short of these resources now. None: its pressure has ended.
    AgentPressureChanged(Option<Pressure>),
    /// The terms on which the sandbox waits have changed.
    SandboxQueued {
        /// The new terms.
        wait: Wait,
        /// The end of the wait.
        until: Option<Timestamp>,
    },
    /// Replaces the sandbox's [kept files](SharedSpec::kept_files). None: they are discarded.
    SandboxFilesKept(Option<Box<ClusterImage>>),
    /// The schedule of backups has changed, or an attempt has a result.
    Backup(Box<BackupChange>),
    /// A majority's clocks differ from cluster time. See [`crate::Timeline`].
    TimeCorrected {
        /// How far they are ahead, in nanoseconds.
        offset: i64,
    },
    /// Replaces the record of the sandbox's [layer](SharedSpec::layer).
    SandboxLayerChanged {
        /// None: its next generation starts from an image.
        layer: Option<Box<KeptLayer>>,
        /// See [`SharedSpec::lost_files`].
        is_lost: bool,
    },
    /// The subject's volume or snapshot, or else its sandbox, now has the subject's owner.
    OwnerChanged,
}

impl EventKind {
    /// The reservation that an allocation, a resize or a claim sets. None: the limits in full, or it is another event.
    pub fn reservation(&self) -> Option<Resources> {
        match self {
            Self::SandboxAllocated { allotment, .. } => allotment.as_ref()?.reservation,
            Self::SandboxUpdated(update) => update.reservation,
            Self::SandboxClaimed(claim) => claim.reservation,
            _ => None,
        }
    }

    /// The devices that an allocation gets.
    pub fn assigned_devices(&self) -> &[SmolStr] {
        match self {
            Self::SandboxAllocated { allotment: Some(allotment), .. } => &allotment.devices,
            _ => &[],
        }
    }

    /// The cluster version that this event sets, if it sets one.
    pub(crate) fn new_cluster_version(&self) -> Option<u32> {
        match self {
            Self::ClusterCreated { cluster_version, .. } | Self::ClusterUpgraded { cluster_version } => {
                Some(*cluster_version)
            }
            _ => None,
        }
    }

    /// No wildcard: a new kind has to name its version.
    fn min_cluster_version(&self) -> u32 {
        match self {
            Self::ClusterCreated { cluster_version, .. } | Self::ClusterUpgraded { cluster_version } => {
                *cluster_version
            }
            Self::SandboxSaved { .. } | Self::SandboxResuming => BOXES_SINCE,
            Self::Volume(event) if matches!(**event, VolumeEvent::HeadChanged(_)) => REPAIRS_SINCE,
            Self::VolumeSnapshot(event) if matches!(**event, SnapshotEvent::CheckpointChanged(_)) => {
                REPAIRS_SINCE
            }
            Self::Volume(event)
                if matches!(
                    **event,
                    VolumeEvent::MemorySaved(_) | VolumeEvent::MemoryDiscarded | VolumeEvent::Emptied
                ) =>
            {
                BOXES_SINCE
            }
            Self::Volume(event) if **event == VolumeEvent::FilesDiscarded => KEPT_FILES_SINCE,
            Self::SandboxFilesKept(_) => KEPT_FILES_SINCE,
            Self::SandboxLayerChanged { .. } => LAYERS_SINCE,
            Self::Backup(_) => BACKUPS_SINCE,
            Self::OwnerChanged => PEOPLE_SINCE,
            Self::TimeCorrected { .. } => TIME_CORRECTIONS_SINCE,
            Self::AgentDraining { .. } => DRAINS_SINCE,
            Self::AgentPressureChanged(_) => PRESSURE_SINCE,
            Self::SandboxStopping { .. }
            | Self::SandboxStopped
            | Self::SandboxStarted
            | Self::VolumeStoreConfigured { .. }
            | Self::Volume(_)
            | Self::VolumeSnapshot(_) => VOLUMES_SINCE,
            Self::Template(event) if matches!(event.change, TemplateChange::Shared(_)) => TEAMS_SINCE,
            Self::Access(event) => event.min_cluster_version(),
            Self::SandboxSuspended | Self::SandboxResumed | Self::SandboxClaimed(_) | Self::Template(_) => {
                TEMPLATES_SINCE
            }
            Self::Job(JobEvent::CallbackClaimed { .. } | JobEvent::CallbackFinished) => CALLBACKS_SINCE,
            Self::SandboxQueued { .. } => WAITS_SINCE,
            Self::Job(_) => JOBS_SINCE,
            Self::Catalog(event) if event.change.is_about_index() => INDEXES_SINCE,
            Self::Catalog(_) => IMAGES_SINCE,
            Self::AgentRegistered(_)
            | Self::AgentLost
            | Self::AgentReturned
            | Self::AgentCordoned
            | Self::AgentUncordoned
            | Self::AgentRemoved { .. }
            | Self::SandboxCreated(_)
            | Self::SandboxAllocated { .. }
            | Self::SandboxRunning { .. }
            | Self::SandboxFailed { .. }
            | Self::SandboxLost
            | Self::SandboxUpdated(_)
            | Self::SandboxReset
            | Self::SandboxTerminating { .. }
            | Self::AllocationReleased { .. }
            | Self::SandboxRemoved { .. }
            | Self::RequestsPruned { .. }
            | Self::SandboxLeaseConfirmed { .. }
            | Self::ClusterRestored { .. }
            | Self::RestoreConfirmed
            | Self::AgentsRehomed { .. }
            | Self::AgentRecoveryResumed
            | Self::BatchCreated { .. }
            | Self::StreamOpened { .. }
            | Self::StreamKept { .. } => 0,
        }
    }
}

/// The initial settings of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxCreated {
    /// The requested spec.
    pub spec: SandboxSpec,
    /// Its labels. Mutable.
    pub labels: Labels,
    /// When it expires. Mutable.
    pub expire_time: Option<Timestamp>,
    /// Its failure policy. Mutable.
    pub failure_policy: FailurePolicy,
    /// Its recovery timeout. Mutable.
    pub recovery_timeout_seconds: u32,
    /// Only in a claim: what the allocation of the instance reserves from now on. None: its limits.
    #[serde(with = "tags::Reservation")]
    pub reservation: Option<Resources>,
    /// The end of its capacity timeout.
    pub wait_until: Option<Timestamp>,
}

/// An update of a sandbox's mutable fields. None leaves a field unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxUpdate {
    /// `Some(None)`: never. A command has a real time, and an event a cluster time.
    pub expire_time: Option<Option<Timestamp>>,
    /// Only in a command. The decider turns it into `expire_time`.
    #[serde(with = "tags::Ttl")]
    pub ttl: Option<NewTtl>,
    /// Changes the environment of later generations.
    #[serde(with = "tags::EnvChange")]
    pub envs: Option<Box<EnvChange>>,
    /// Replaces [`crate::SandboxOptions::on_expiry`]. It does not change the expiry time.
    #[serde(with = "tags::OnExpiry")]
    pub on_expiry: Option<Option<ExpiryPolicy>>,
    /// Changes the egress rules, without a restart.
    #[serde(with = "tags::EgressChange")]
    pub egress: Option<Box<EgressChange>>,
    /// Changes its limits and its allocation, without a restart. In a command, an amount of 0 stays as it is.
    #[serde(with = "tags::Resize")]
    pub resources: Option<Resources>,
    /// Only in an event that sets `resources`: what its allocation reserves of them. None: all.
    #[serde(with = "tags::Reservation")]
    pub reservation: Option<Resources>,
    /// Changes the image of later generations.
    #[serde(with = "tags::ImageChange")]
    pub image: Option<Box<ImageChange>>,
    /// Sets [`crate::SandboxOptions::keep_files`].
    #[serde(with = "tags::KeepFiles")]
    pub keep_files: Option<()>,
    /// Replaces all labels.
    pub labels: Option<Labels>,
    /// See [`FailurePolicy`].
    pub failure_policy: Option<FailurePolicy>,
    /// Seconds.
    pub recovery_timeout_seconds: Option<u32>,
}

/// A sandbox's remaining lifetime, counted from the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NewTtl {
    /// More than 0, and at most ten years.
    pub nanos: i64,
    /// How it is applied.
    pub mode: TtlMode,
}

impl NewTtl {
    /// A lifetime of `nanos`.
    pub fn new(nanos: i64, mode: TtlMode) -> Self {
        Self { nanos, mode }
    }
}

/// See [`NewTtl`]. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TtlMode {
    /// It is rejected if it exceeds the namespace's maximum.
    Exact,
    /// It is cut to the end of the sandbox's lifetime.
    Capped,
    /// Like [`Self::Capped`], but it never makes the sandbox expire earlier.
    Extend,
}

/// A change of a sandbox's image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ImageChange {
    /// See [`SharedSpec::image`].
    pub image: String,
    /// The digest that a registry has for the tag in `image`. A control node fills this in, and the decider appends it.
    pub pulled: Option<String>,
    /// See [`SharedSpec::cluster_image`]. The decider fills this in.
    pub cluster_image: Option<Box<ClusterImage>>,
    /// Whether it may discard kept files, saved memory and the files on a disk.
    pub discard_files: bool,
}

impl ImageChange {
    /// A caller's request for this image.
    pub fn new(image: String, discard_files: bool) -> Self {
        Self { image, pulled: None, cluster_image: None, discard_files }
    }

    pub(crate) fn applied_to(&self, spec: &SharedSpec) -> SharedSpec {
        let cluster_image = self.cluster_image.clone();
        SharedSpec { image: self.image.clone(), cluster_image, kept_files: None, ..spec.clone() }
    }
}

/// A change of a sandbox's environment variables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvChange {
    /// The secret variables to set. See [`crate::SharedSpec::secrets`].
    #[serde(with = "tags::Secrets")]
    pub secrets: Option<TextMap>,
    /// The variables to set.
    pub set: TextMap,
    /// The names of the variables to remove.
    pub unset: Vec<SmolStr>,
}

impl EnvChange {
    /// The template after the change. Setting a variable replaces both a plain and a secret one of its name.
    pub(crate) fn applied_to(&self, template: &SharedSpec) -> SharedSpec {
        let is_kept = |(name, _): &(&str, &str)| {
            let is_set = self.set.get(name).or_else(|| self.secrets.as_ref()?.get(name)).is_some();
            !is_set && !self.unset.iter().any(|unset| unset == name)
        };
        let envs = template.envs.iter().filter(is_kept).chain(self.set.iter()).collect();
        let secrets: TextMap = template.sealed().filter(is_kept).chain(self.sealed()).collect();
        SharedSpec { envs, secrets: (!secrets.is_empty()).then_some(secrets), ..template.clone() }
    }

    pub(crate) fn sealed(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.secrets.iter().flat_map(TextMap::iter)
    }
}
