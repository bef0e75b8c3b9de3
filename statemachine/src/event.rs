//! Events: the facts that are replicated and stored. Never refused, only folded.
//!
//! Persisted: variants are append-only, and new fields are tagged (`encoding/tags.rs`). Neither is proposed before the
//! cluster has the version that introduced it.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::access::AccessEvent;
use crate::actor::Actor;
use crate::agent_spec::AgentSpec;
use crate::encoding::{tags, version_of_tags};
use crate::ids::{
    AgentId, Generation, Label, RequestId, Revision, SandboxId, SandboxName, StreamKey, Timestamp,
};
use crate::job::JobEvent;
use crate::named_template::TemplateEvent;
use crate::network::Connection;
use crate::spec::{FailurePolicy, SandboxSpec};
use crate::template::Template;
use crate::text_map::{Labels, TextMap};
use crate::version::{BOXES_SINCE, DRAINS_SINCE, JOBS_SINCE, REPAIRS_SINCE, TEMPLATES_SINCE, VOLUMES_SINCE};
use crate::volume::{SnapshotEvent, VolumeEvent, VolumeSubject};

/// One fact. Its revision and time follow from its place in the entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Who, why, about what.
    pub header: Header,
    /// What.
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

/// What every event says, whatever its kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Who caused it.
    pub actor: Actor,
    /// Why, for people. May be empty.
    pub reason: String,
    /// The request that caused it, if one did.
    pub request: Option<RequestRef>,
    /// What it is about.
    pub subject: Subject,
    /// The revision of the previous event about the same volume or snapshot, or else sandbox, or else agent.
    pub previous: Revision,
}

/// The request behind an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRef {
    /// Its id.
    pub id: RequestId,
    /// On the request's first event: how it is to be remembered.
    pub memory: Option<RequestMemory>,
}

/// How a request is remembered, so that its retry gets the first answer again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestMemory {
    /// Where the id is known: the namespace that the caller worked in; None for agents and the cluster.
    pub namespace: Option<Label>,
    /// A digest of the canonical form of the command.
    pub digest: [u8; 16],
    /// For how long, nanoseconds: after its sandbox is gone, if it made one; else from now on.
    pub retention: i64,
    /// Of a create in a stream: its client has the answers of all sequences below. 0 for all others.
    pub acknowledged_below: u64,
}

/// What an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The sandbox, with its name: the history is read by people, long after both are gone from the state.
    pub sandbox: Option<(SandboxId, SandboxName)>,
    /// The volume or volume snapshot.
    #[serde(with = "tags::VolumeSubject")]
    pub volume: Option<Box<VolumeSubject>>,
    /// The agent.
    pub agent: Option<AgentId>,
}

impl Subject {
    /// A sandbox, and the agent that the event concerns, if any.
    pub fn of_sandbox(id: &SandboxId, name: &SandboxName, agent: Option<AgentId>) -> Self {
        Self { sandbox: Some((id.clone(), name.clone())), volume: None, agent }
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
        /// Drawn once; agents and peers of another cluster are refused by it.
        cluster_id: Uuid,
        /// Gates new kinds of event.
        cluster_version: u32,
    },
    /// An agent's first hello, or one that says something new.
    AgentRegistered(Box<AgentSpec>),
    /// It was not heard of for too long.
    AgentLost,
    /// A lost agent is heard of again, the same incarnation, unchanged.
    AgentReturned,
    /// No new sandboxes for it.
    AgentCordoned,
    /// New sandboxes again.
    AgentUncordoned,
    /// It is out of the state. It holds nothing any more.
    AgentRemoved {
        /// How many allocations were released with it, in this entry, because the operator vouched that it is off.
        released: u64,
    },
    /// A sandbox is there, PENDING.
    SandboxCreated(Box<SandboxCreated>),
    /// The subject's agent holds this generation from now on.
    SandboxAllocated {
        /// The generation.
        generation: Generation,
        /// What it has of the agent's network.
        connection: Connection,
    },
    /// The agent says that it runs.
    SandboxRunning {
        /// The current generation.
        generation: Generation,
        /// Where its ports are reached, `host:port`.
        endpoints: Vec<String>,
    },
    /// Its current generation is no longer there, or it never got one; its allocation is released.
    SandboxFailed {
        /// The generation whose allocation is released; none was held if it is None.
        released: Option<Generation>,
        /// If the workload exited.
        exit_code: Option<i32>,
    },
    /// Its agent is gone; the allocation is kept.
    SandboxLost,
    /// Some of what may change has changed.
    SandboxUpdated(SandboxUpdate),
    /// The next generation is wanted. What is held stays held until it is known to be gone.
    SandboxReset,
    /// It is to end. Its name is free. If that was known before: it has another grace period from now on.
    SandboxTerminating {
        /// Between SIGTERM and SIGKILL, nanoseconds; None: as its lifecycle says.
        grace: Option<i64>,
    },
    /// A generation that nobody wants any more is no longer there.
    AllocationReleased {
        /// The generation.
        generation: Generation,
    },
    /// It is out of the state.
    SandboxRemoved {
        /// The last generation that was held, released by this event; None if nothing was held.
        released: Option<Generation>,
    },
    /// Remembered requests whose time is over are forgotten: those that end by `until`, oldest first; then clients of
    /// streams, with their answers.
    RequestsPruned {
        /// Up to this end of retention.
        until: Timestamp,
        /// No more once so many are forgotten. A client of a stream is forgotten with all its answers.
        limit: u32,
    },
    /// The agent confirms that this generation is kept under the lease that the policy asks for now.
    SandboxLeaseConfirmed {
        /// The current generation.
        generation: Generation,
    },
    /// This state was taken from a backup, and goes on as another cluster: agents and peers of the old one are not its
    /// own.
    ClusterRestored {
        /// Drawn by the restore.
        cluster_id: Uuid,
    },
    /// An operator has said that a restored state holds.
    RestoreConfirmed,
    /// An operator has said that the agents of another cluster are this one's from now on.
    AgentsRehomed {
        /// The other cluster.
        from: Uuid,
    },
    /// An operator says that what this LOST agent ran may be recovered although many agents were lost with it.
    AgentRecoveryResumed,
    /// These sandboxes, made by the events before this one, are the answer to one request.
    BatchCreated {
        /// In the order of the request.
        sandboxes: Vec<SandboxId>,
    },
    /// A client has opened a stream of creates. Those that it opened before are void.
    StreamOpened {
        /// Whose.
        stream: StreamKey,
        /// The client has the answers of all sequences below.
        acknowledged_below: u64,
        /// The client is forgotten then, unless its stream is opened again or kept.
        ends: Timestamp,
    },
    /// A stream of creates is still open.
    StreamKept {
        /// Whose.
        stream: StreamKey,
        /// The client has the answers of all sequences below.
        acknowledged_below: u64,
        /// See [`EventKind::StreamOpened`].
        ends: Timestamp,
    },
    /// No new sandboxes for it, and what it runs is to leave (see [`crate::Drain`]). Since version 2.
    AgentDraining {
        /// Until when that is waited for; None: without end.
        deadline: Option<Timestamp>,
        /// What is left then is ended.
        terminate: bool,
    },
    /// All members can read a newer version of the history: from now on it may have what came with that. Since version 3.
    ClusterUpgraded {
        /// The new version.
        cluster_version: u32,
    },
    /// Its generations are to end. It keeps its name and volumes. If repeated, it shortens the grace period.
    SandboxStopping {
        /// Between SIGTERM and SIGKILL, in nanoseconds. None: as its lifecycle says.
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
    /// Something happened to a token, a certificate, a quota or the security mode.
    Access(Box<AccessEvent>),
    /// The processes of its current generation are to be frozen.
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
}

impl EventKind {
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
            Self::AgentDraining { .. } => DRAINS_SINCE,
            Self::SandboxStopping { .. }
            | Self::SandboxStopped
            | Self::SandboxStarted
            | Self::VolumeStoreConfigured { .. }
            | Self::Volume(_)
            | Self::VolumeSnapshot(_) => VOLUMES_SINCE,
            Self::Access(event) => event.min_cluster_version(),
            Self::SandboxSuspended | Self::SandboxResumed | Self::SandboxClaimed(_) | Self::Template(_) => {
                TEMPLATES_SINCE
            }
            Self::Job(_) => JOBS_SINCE,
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

/// What is known of a sandbox when it is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxCreated {
    /// What was asked for.
    pub spec: SandboxSpec,
    /// May change later.
    pub labels: Labels,
    /// When it ends by itself. May change later.
    pub expire_time: Option<Timestamp>,
    /// May change later.
    pub failure_policy: FailurePolicy,
    /// May change later.
    pub recovery_timeout_seconds: u32,
    /// The end of its capacity timeout.
    pub wait_until: Option<Timestamp>,
}

/// A change of what may change; None: stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxUpdate {
    /// `Some(None)`: never.
    pub expire_time: Option<Option<Timestamp>>,
    /// Changes the environment of later generations.
    #[serde(with = "tags::EnvChange")]
    pub envs: Option<Box<EnvChange>>,
    /// Replaces all labels.
    pub labels: Option<Labels>,
    /// See [`FailurePolicy`].
    pub failure_policy: Option<FailurePolicy>,
    /// Seconds.
    pub recovery_timeout_seconds: Option<u32>,
}

/// A change of a sandbox's environment variables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvChange {
    /// The secret variables to set. See [`crate::Template::secrets`].
    #[serde(with = "tags::Secrets")]
    pub secrets: Option<TextMap>,
    /// The variables to set.
    pub set: TextMap,
    /// The names of the variables to remove.
    pub unset: Vec<SmolStr>,
}

impl EnvChange {
    /// The template after the change. Setting a variable replaces both a plain and a secret one of its name.
    pub(crate) fn applied_to(&self, template: &Template) -> Template {
        let is_kept = |(name, _): &(&str, &str)| {
            let is_set = self.set.get(name).or_else(|| self.secrets.as_ref()?.get(name)).is_some();
            !is_set && !self.unset.iter().any(|unset| unset == name)
        };
        let envs = template.envs.iter().filter(is_kept).chain(self.set.iter()).collect();
        let secrets: TextMap = template.sealed().filter(is_kept).chain(self.sealed()).collect();
        Template { envs, secrets: (!secrets.is_empty()).then_some(secrets), ..template.clone() }
    }

    pub(crate) fn sealed(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.secrets.iter().flat_map(TextMap::iter)
    }
}
