//! Commands: what callers, agents and the leader's own reconcilers ask for. May be refused, never stored.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::access::{AccessCommand, SshCommand};
use crate::actor::Actor;
use crate::agent_spec::AgentSpec;
use crate::encoding::{digest_of, tags, version_of_tags};
use crate::event::SandboxUpdate;
use crate::ids::{
    AgentId, Generation, Incarnation, Label, RequestId, Revision, SandboxId, SandboxName, StreamKey,
    Timestamp,
};
use crate::job::{JobInput, JobResult};
use crate::named_template::{FromTemplate, TemplateAction, TemplateCommand};
use crate::spec::{FailurePolicy, SandboxSpec};
use crate::text_map::Labels;
use crate::version::{BOXES_SINCE, DRAINS_SINCE, JOBS_SINCE, REPAIRS_SINCE, TEMPLATES_SINCE, VOLUMES_SINCE};
use crate::volume::{Fork, SavedMemory, VolumeCommand, VolumeRequests};

/// A command, and who gives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Who.
    pub actor: Actor,
    /// Callers' commands carry an id; the same id and command give the same answer.
    pub id: Option<CallerId>,
    /// What.
    pub command: Command,
}

impl Request {
    /// The oldest cluster version in which this request may be forwarded and decided.
    pub fn min_cluster_version(&self) -> u32 {
        let of_command = match &self.command {
            // Never forwarded, and recorded without the fields that the cluster's version lacks.
            Command::RegisterAgent(_) => 0,
            Command::Volume(command) if command.came_with_repairs() => REPAIRS_SINCE,
            Command::Volume(command) if command.names_machine_volume() => BOXES_SINCE,
            Command::DrainAgent { .. } => DRAINS_SINCE.max(version_of_tags(self)),
            Command::StopSandbox { .. }
            | Command::TerminateWithoutVolumes { .. }
            | Command::StartSandbox { .. }
            | Command::ForkSandbox { .. }
            | Command::RemoveAgentDiscardingVolumes { .. }
            | Command::Volume(_) => VOLUMES_SINCE.max(version_of_tags(self)),
            Command::Access(command) => command.min_cluster_version().max(version_of_tags(self)),
            Command::SuspendSandbox(_) | Command::ResumeSandbox(_) | Command::Template(_) => {
                TEMPLATES_SINCE.max(version_of_tags(self))
            }
            Command::Job(_) => JOBS_SINCE.max(version_of_tags(self)),
            _ => version_of_tags(self),
        };
        of_command.max(self.actor.min_cluster_version())
    }
}

/// The id of a caller's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerId {
    /// The id.
    pub id: RequestId,
    /// For how long it is remembered, nanoseconds (see [`crate::event::RequestMemory`]).
    pub retention: i64,
}

/// What is asked for. Variants are append-only; a new one names its version in [`Request::min_cluster_version`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first of every history; later ones change nothing.
    CreateCluster {
        /// Drawn by the leader.
        cluster_id: Uuid,
        /// The version of the events that the cluster may hold.
        cluster_version: u32,
    },
    /// Make a sandbox.
    CreateSandbox(Box<CreateSandbox>),
    /// Change what may change.
    UpdateSandbox {
        /// Which.
        target: Target,
        /// What.
        update: SandboxUpdate,
    },
    /// The next generation, please.
    ResetSandbox(Target),
    /// End it.
    TerminateSandbox {
        /// Which.
        target: Target,
        /// Between SIGTERM and SIGKILL, nanoseconds; None: as its lifecycle says.
        grace: Option<i64>,
    },
    /// An agent's hello.
    RegisterAgent(Box<AgentSpec>),
    /// It was not heard of for too long, says the leader.
    LoseAgent {
        /// Which.
        agent: AgentId,
        /// The incarnation that was not heard of; a newer one is not meant.
        incarnation: Incarnation,
    },
    /// No new sandboxes for it.
    CordonAgent {
        /// Which.
        agent: AgentId,
        /// Why, for people.
        reason: String,
    },
    /// New sandboxes again.
    UncordonAgent(AgentId),
    /// Take it out of the state.
    RemoveAgent {
        /// Which.
        agent: AgentId,
        /// The operator vouches that it is off.
        fenced: bool,
    },
    /// Find another place for an AUTO_RECREATE sandbox, says the leader: its agent was not heard of for longer than its
    /// lease, or it has failed, and its recovery timeout is over.
    RecoverSandbox {
        /// Which.
        sandbox_id: SandboxId,
        /// The generation that is down; a newer one is not meant.
        generation: Generation,
    },
    /// What an agent says of one generation of a sandbox.
    Report(Report),
    /// Terminate what has expired; fail what has waited too long for capacity; forget old requests; finish what was
    /// too much for one entry. Due at [`crate::State::next_deadline`].
    Housekeeping,
    /// This state goes on as another cluster, says the tool that restores a backup.
    RestoreCluster {
        /// Drawn by the tool.
        cluster_id: Uuid,
    },
    /// The restored state holds, says an operator: what agents run and it does not know is ended, and what it knows is
    /// started and recovered again.
    ConfirmRestore,
    /// The agents of another cluster are this one's from now on.
    RehomeAgents {
        /// The other one; None: the one that the backup was made of.
        from: Option<Uuid>,
    },
    /// Changes nothing: tells what agents run and the state does not know.
    ListUnknown {
        /// On which agent; None: on all.
        agent: Option<AgentId>,
    },
    /// Take sandboxes without a label into the state, as they run.
    AdoptSandboxes {
        /// Whose.
        agent: AgentId,
        /// Where they get their names.
        namespace: Label,
        /// Which; empty: all that can be.
        ids: Vec<SandboxId>,
    },
    /// Recover what this LOST agent ran although many agents were lost with it.
    RecoverAgent(AgentId),
    /// Make all of these sandboxes, or none.
    CreateSandboxes(Vec<CreateSandbox>),
    /// Open a stream of creates.
    OpenStream {
        /// Whose.
        stream: StreamKey,
        /// The client has sent creates before: it must not have been forgotten.
        resume: bool,
        /// See [`StreamPosition`].
        acknowledged_below: u64,
        /// For how long the client is remembered after this, nanoseconds.
        retention: i64,
    },
    /// A stream is still open, says the node that serves it.
    KeepStream {
        /// Whose.
        stream: StreamKey,
        /// Where it stands.
        position: StreamPosition,
        /// For how long the client is remembered after this, nanoseconds.
        retention: i64,
    },
    /// Make a sandbox, in a stream. The request's id says which create it is.
    CreateInStream {
        /// Where the stream stands.
        position: StreamPosition,
        /// The create.
        create: Box<CreateSandbox>,
    },
    /// No new sandboxes for it, and what it runs is to leave.
    DrainAgent {
        /// Which.
        agent: AgentId,
        /// Why, for people.
        reason: String,
        /// For how long that is waited for, nanoseconds; None: as long as it takes.
        deadline: Option<i64>,
        /// What is left at the deadline is ended.
        terminate: bool,
    },
    /// Changes nothing: tells why a sandbox is as it is.
    ExplainSandbox(SandboxRef),
    /// All members can read this version of the history, says the leader.
    UpgradeCluster {
        /// The version.
        version: u32,
    },
    /// Stop a sandbox. It keeps its name and volumes.
    StopSandbox {
        /// The sandbox.
        target: Target,
        /// Between SIGTERM and SIGKILL, in nanoseconds. None: as its lifecycle says.
        grace: Option<i64>,
    },
    /// Start a stopping, stopped or failed sandbox as its next generation.
    StartSandbox {
        /// The sandbox.
        target: Target,
        /// None: it continues from its saved memory, if it has any.
        #[serde(with = "tags::StartMode")]
        mode: Option<StartMode>,
        /// Queue it if no agent has capacity.
        wait: bool,
    },
    /// Create a sandbox from another one's spec and the heads of its volumes.
    ForkSandbox {
        /// The source.
        target: Target,
        /// The new sandbox.
        fork: Box<Fork>,
    },
    /// Like [`Command::RemoveAgent`], and break the pins of the agent's volumes.
    RemoveAgentDiscardingVolumes {
        /// The agent.
        agent: AgentId,
        /// The operator guarantees that it is shut down.
        fenced: bool,
    },
    /// A command about a volume, a volume snapshot or the store.
    Volume(Box<VolumeCommand>),
    /// Like [`Command::TerminateSandbox`], but rejected if the sandbox has volumes. Either repeats the other's request.
    TerminateWithoutVolumes {
        /// The sandbox.
        target: Target,
        /// Between SIGTERM and SIGKILL, in nanoseconds. None: as its lifecycle says.
        grace: Option<i64>,
    },
    /// A command about tokens, certificates or quotas.
    Access(Box<AccessCommand>),
    /// Freeze the processes of a running sandbox.
    SuspendSandbox(Target),
    /// Let a suspended sandbox continue.
    ResumeSandbox(Target),
    /// A command about a template.
    Template(Box<TemplateCommand>),
    /// Submit, finish or delete a job.
    Job(Box<JobCommand>),
}

impl Command {
    /// Whether it ends or deletes something, which frees capacity.
    pub fn is_release(&self) -> bool {
        match self {
            Self::TerminateSandbox { .. }
            | Self::TerminateWithoutVolumes { .. }
            | Self::StopSandbox { .. } => true,
            Self::Volume(command) => {
                matches!(**command, VolumeCommand::Delete(_) | VolumeCommand::DeleteSnapshot(_))
            }
            Self::Template(command) => command.action == TemplateAction::Delete,
            Self::Job(command) => matches!(**command, JobCommand::Delete { .. }),
            Self::Access(command) => matches!(**command, AccessCommand::Ssh(SshCommand::Remove { .. })),
            _ => false,
        }
    }

    /// Whether it asks for more than there is: a sandbox, or the next generation of one. While there is no room for the
    /// history this waits; what ends something, what tells what is so, and the leader's own upkeep do not.
    pub fn is_new_work(&self) -> bool {
        match self {
            Self::CreateSandbox(_)
            | Self::CreateSandboxes(_)
            | Self::CreateInStream { .. }
            | Self::ResetSandbox(_)
            | Self::StartSandbox { .. }
            | Self::ForkSandbox { .. }
            | Self::AdoptSandboxes { .. } => true,
            Self::Volume(command) => {
                matches!(**command, VolumeCommand::Create { .. } | VolumeCommand::CreateSnapshot { .. })
            }
            Self::Template(command) => matches!(command.action, TemplateAction::Create { .. }),
            Self::Job(command) => matches!(**command, JobCommand::Submit { .. }),
            // A new environment restarts the sandbox, as a reset does.
            Self::UpdateSandbox { update, .. } => update.envs.is_some(),
            Self::CreateCluster { .. }
            | Self::TerminateSandbox { .. }
            | Self::RegisterAgent(_)
            | Self::LoseAgent { .. }
            | Self::CordonAgent { .. }
            | Self::UncordonAgent(_)
            | Self::RemoveAgent { .. }
            | Self::RecoverSandbox { .. }
            | Self::Report(_)
            | Self::Housekeeping
            | Self::RestoreCluster { .. }
            | Self::ConfirmRestore
            | Self::RehomeAgents { .. }
            | Self::ListUnknown { .. }
            | Self::ExplainSandbox(_)
            | Self::UpgradeCluster { .. }
            | Self::RecoverAgent(_)
            | Self::DrainAgent { .. }
            | Self::OpenStream { .. }
            | Self::StopSandbox { .. }
            | Self::TerminateWithoutVolumes { .. }
            | Self::RemoveAgentDiscardingVolumes { .. }
            | Self::Access(_)
            | Self::SuspendSandbox(_)
            | Self::ResumeSandbox(_)
            | Self::KeepStream { .. } => false,
        }
    }
}

/// See [`Command::StartSandbox`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StartMode {
    /// Discard its saved memory.
    Cold,
    /// Like [`Command::ResumeSandbox`], which cannot wait for capacity.
    Resume,
}

/// A command about a job. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobCommand {
    /// Create a job and its sandbox.
    Submit {
        /// Its sandbox. The decider chooses the name, the mode, the expiry and the failure policy.
        sandbox: Box<CreateSandbox>,
        /// What it runs.
        input: Arc<JobInput>,
        /// How long its result is kept, in nanoseconds.
        retention: i64,
    },
    /// Record a job's result, and terminate its sandbox. Only the first result counts.
    Finish {
        /// The job.
        id: SandboxId,
        /// What its agent has reported.
        result: JobResult,
    },
    /// Delete a job, and terminate its sandbox.
    Delete {
        /// The job's namespace.
        namespace: Label,
        /// The job.
        id: SandboxId,
    },
}

impl JobCommand {
    /// The namespace of a caller's command. None: the command is the leader's.
    pub(crate) fn namespace(&self) -> Option<&Label> {
        match self {
            Self::Submit { sandbox, .. } => Some(&sandbox.spec.name.namespace),
            Self::Delete { namespace, .. } => Some(namespace),
            Self::Finish { .. } => None,
        }
    }
}

/// Where a stream of creates stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamPosition {
    /// The revision of the event that opened it: what comes from an earlier stream of the same client is refused.
    pub opened: Revision,
    /// The client has the answers of all sequences below, and will never send these again.
    pub acknowledged_below: u64,
}

/// Make a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateSandbox {
    /// What it is.
    pub spec: SandboxSpec,
    /// The volumes to mount or create. The spec's own list is ignored.
    #[serde(with = "tags::VolumeRequests")]
    pub volumes: Option<Box<VolumeRequests>>,
    /// The template that supplies what this create does not set.
    #[serde(with = "tags::FromTemplate")]
    pub from_template: Option<Box<FromTemplate>>,
    /// See [`crate::event::SandboxCreated`].
    pub labels: Labels,
    /// When it ends by itself.
    pub expiry: Option<Expiry>,
    /// See [`FailurePolicy`].
    pub failure_policy: FailurePolicy,
    /// Seconds.
    pub recovery_timeout_seconds: u32,
    /// If there is no room: wait for so many nanoseconds instead of being refused.
    pub wait: Option<i64>,
}

/// When a sandbox ends by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// Nanoseconds after its create timestamp.
    After(i64),
    /// At this time.
    At(Timestamp),
}

/// Which sandbox a command means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// By id or by name.
    pub sandbox: SandboxRef,
    /// Only if its record is still of this revision.
    pub expected_revision: Option<Revision>,
}

/// Names a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxRef {
    /// That one, whatever it is called now.
    Id {
        /// The namespace that the caller works in: request ids are remembered there.
        namespace: Label,
        /// The id.
        id: SandboxId,
    },
    /// The live one of that name.
    Name(SandboxName),
}

/// What an agent says of one generation of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Who says it.
    pub agent: AgentId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Of which sandbox.
    pub sandbox_id: SandboxId,
    /// Of which generation.
    pub generation: Generation,
    /// What.
    pub state: ReportedState,
}

/// What an agent says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportedState {
    /// It runs.
    Running {
        /// Where its ports are reached, `host:port`.
        endpoints: Vec<String>,
        /// The revision of the lease that it is kept under; 0: none.
        lease_revision: Revision,
    },
    /// The workload ended.
    Exited {
        /// If it is known.
        exit_code: Option<i32>,
        /// Why, for people.
        reason: String,
        /// The agent ended it because its time was over.
        expired: bool,
        /// It was ended because its lease was over.
        lease_over: bool,
    },
    /// It could not be started; nothing of it is left.
    StartFailed {
        /// Why, for people.
        reason: String,
    },
    /// It is proven not to be there: absent from an inventory given to this leader's term after its last command.
    Absent,
    /// The agent refused it before anything was started.
    AdmissionRefused {
        /// Why, for people.
        reason: String,
    },
    /// It runs, and nobody has been connected to it for its idle timeout.
    Idle,
    /// The virtual machine has ended, and its memory is on its machine volume.
    Saved(SavedMemory),
    /// The virtual machine could not be saved, and stays frozen.
    SaveFailed {
        /// Why, for people.
        reason: String,
    },
    /// It could not be started, because its saved memory is damaged or missing.
    MemoryLost {
        /// Why, for people.
        reason: String,
    },
}

impl Command {
    /// Where the id of the command's request is known. None: among the requests about agents and the cluster.
    pub fn namespace(&self) -> Option<Label> {
        match self {
            Self::CreateSandbox(create) | Self::CreateInStream { create, .. } => {
                Some(create.spec.name.namespace.clone())
            }
            Self::CreateSandboxes(creates) => {
                creates.first().map(|create| create.spec.name.namespace.clone())
            }
            Self::UpdateSandbox { target, .. }
            | Self::ResetSandbox(target)
            | Self::SuspendSandbox(target)
            | Self::ResumeSandbox(target)
            | Self::StopSandbox { target, .. }
            | Self::TerminateWithoutVolumes { target, .. }
            | Self::StartSandbox { target, .. }
            | Self::ForkSandbox { target, .. }
            | Self::TerminateSandbox { target, .. } => match &target.sandbox {
                SandboxRef::Id { namespace, .. } => Some(namespace.clone()),
                SandboxRef::Name(name) => Some(name.namespace.clone()),
            },
            Self::Volume(command) => command.remembered_in().cloned(),
            Self::Template(command) => Some(command.name.namespace.clone()),
            Self::Job(command) => command.namespace().cloned(),
            Self::Access(command) => command.namespace().cloned(),
            _ => None,
        }
    }

    /// A digest of the canonical form: what tells a retry from another request with the same id. Where its stream stands
    /// is no part of a create.
    ///
    /// # Panics
    /// Never: a digest has more bytes.
    pub fn digest(&self) -> [u8; 16] {
        let digest = match self {
            Self::CreateInStream { create, .. } => digest_of(create),
            Self::TerminateWithoutVolumes { target, grace } => {
                digest_of(&Self::TerminateSandbox { target: target.clone(), grace: *grace })
            }
            other => digest_of(other),
        };
        *digest.0.first_chunk().expect("a digest has 32 bytes")
    }
}
