//! Rejections: caller errors, which are the same on every node that decides on the same state. Disk and network errors
//! are separate types in other crates.

use std::fmt;

use sandkeeper_reasons::Reason;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::access::SshKeyId;
use crate::image_name::BlobDigest;
use crate::limits::job::MAX_JOBS;
use crate::limits::{
    MAX_AGENTS, MAX_KEPT_BYTES, MAX_STREAM_CLIENTS, MAX_WAITING, MAX_WAITING_SHAPES, STREAM_WINDOW, Violation,
};
use crate::placement::Shortage;
use crate::values::ids::{AgentId, Label, RequestId, Revision, SandboxId, SandboxName};
use crate::volume::{SnapshotName, VolumeName};

/// Why a command was rejected.
///
/// Nodes of different versions exchange this type, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Rejection {
    /// Some fields are invalid.
    #[error("{}", Violations(.0))]
    Invalid(Vec<Violation>),
    /// There is no such sandbox.
    #[error("there is no sandbox {0}")]
    SandboxNotFound(String),
    /// There is no such agent.
    #[error("there is no agent {0}")]
    AgentNotFound(AgentId),
    /// The name is taken.
    #[error(
        "{name} already exists as sandbox {holder}; choose another name, or terminate it first, which deletes its files"
    )]
    NameTaken {
        /// The name.
        name: SandboxName,
        /// Who holds it.
        holder: SandboxId,
    },
    /// The request id was used for something else.
    #[error("request id {0} was already used for a different request; choose a new one")]
    RequestIdReused(RequestId),
    /// A STRONG create was accepted, but failed later.
    #[error("{reason}")]
    RolledBack {
        /// Why it failed.
        reason: String,
    },
    /// No agent has capacity.
    #[error("{summary}: {0}", summary = .0.summary())]
    NoCapacity(Shortage),
    /// Too many sandboxes are already waiting.
    #[error(
        "too many sandboxes are waiting for capacity (at most {MAX_WAITING}, with {MAX_WAITING_SHAPES} distinct sets \
         of requirements); try again later"
    )]
    QueueFull,
    /// Too many requests are remembered.
    #[error("the table of retained request ids is full; try again when some have expired")]
    TooManyRequests,
    /// Too many agents.
    #[error("the limit of {MAX_AGENTS} registered agents is reached; remove some agents")]
    TooManyAgents,
    /// The record has changed.
    #[error("sandbox {sandbox_id} is at revision {actual}, not {expected}: read it again")]
    RevisionMoved {
        /// The sandbox.
        sandbox_id: SandboxId,
        /// What the caller expected.
        expected: Revision,
        /// The current revision.
        actual: Revision,
    },
    /// The current state does not allow the command.
    #[error("{0}")]
    FailedPrecondition(String),
    /// One create of a batch was rejected, so nothing was created.
    #[error("create {index} of the batch ({name}): {why}; nothing was created")]
    InBatch {
        /// Its index in the request, starting at 0.
        index: usize,
        /// Its name.
        name: SandboxName,
        /// Why it was rejected.
        why: Box<Rejection>,
    },
    /// The client of a resumed stream is unknown.
    #[error(
        "stream client {0} is unknown or has expired after being idle; list the sandboxes to see which were created, \
         and open a stream with a new client id"
    )]
    StreamForgotten(Uuid),
    /// The client has opened another stream since.
    #[error("stream client {0} has opened a newer stream, which replaces this one")]
    StreamSuperseded(Uuid),
    /// A new client uses the id of one that has already created sandboxes.
    #[error(
        "stream client {0} has already created sandboxes; set `resume` to continue, or use a new client id"
    )]
    StreamClientExists(Uuid),
    /// The client has already acknowledged this sequence.
    #[error(
        "sequence {sequence} was acknowledged (acknowledged_below is {acknowledged_below}) and its response was \
         discarded; send a new create with the next sequence"
    )]
    Acknowledged {
        /// The sequence.
        sequence: u64,
        /// What the client has acknowledged.
        acknowledged_below: u64,
    },
    /// The sequence is too far ahead of the acknowledged one.
    #[error(
        "sequence {sequence} is {STREAM_WINDOW} or more ahead of acknowledged_below {acknowledged_below}; read the \
         responses and raise acknowledged_below with the next create"
    )]
    StreamWindowFull {
        /// The sequence.
        sequence: u64,
        /// What the client has acknowledged.
        acknowledged_below: u64,
    },
    /// Too many stream clients are remembered.
    #[error(
        "the limit of {MAX_STREAM_CLIENTS} stream clients is reached; reuse client ids, or try again when some have \
         expired"
    )]
    TooManyStreamClients,
    /// The sandbox records have reached their memory limit.
    #[error(
        "sandbox records have reached the limit of {} MiB; terminate FAILED sandboxes that are no longer needed \
         (`sandkeeper list -A --phase failed`)",
        MAX_KEPT_BYTES >> 20
    )]
    TooMuchKept,
    /// There is no such volume.
    #[error("there is no volume {0}")]
    VolumeNotFound(VolumeName),
    /// The name of a new volume is taken.
    #[error("volume {0} already exists; delete it first or choose another name")]
    VolumeExists(VolumeName),
    /// A sandbox holds the volume.
    #[error("volume {volume} is attached to sandbox {holder}, which is {holder_phase}; {advice}")]
    VolumeInUse {
        /// The volume.
        volume: VolumeName,
        /// The sandbox's name.
        holder: Label,
        /// The sandbox's id.
        holder_id: SandboxId,
        /// The sandbox's phase.
        holder_phase: String,
        /// What to do.
        advice: String,
    },
    /// There is no such volume snapshot.
    #[error("there is no volume snapshot {0}")]
    SnapshotNotFound(SnapshotName),
    /// The name of a new snapshot is taken by a snapshot of another volume.
    #[error(
        "snapshot {name} already exists and was taken from {volume}; delete it first or choose another name"
    )]
    SnapshotExists {
        /// The snapshot.
        name: SnapshotName,
        /// Describes the volume that it was taken from.
        volume: String,
    },
    /// A volume that was created from the snapshot exists.
    #[error(
        "snapshot {name} is in use: volume {volume} was created from it; delete that volume or its sandbox first"
    )]
    SnapshotInUse {
        /// The snapshot.
        name: SnapshotName,
        /// One of those volumes.
        volume: String,
    },
    /// The command needs checkpoints, and the cluster has nowhere to keep them.
    #[error(
        "the cluster has no volume store, so it cannot keep checkpoints or images; start the control nodes with --volume-store URL"
    )]
    NoVolumeStore,
    /// A limit on volumes or snapshots is reached.
    #[error("the limit of {0} is reached; delete some")]
    TooManyVolumes(String),
    /// The request has no valid credential.
    #[error("{0}")]
    Unauthenticated(String),
    /// The principal's role, namespace or grants do not allow the request.
    #[error("{0}")]
    PermissionDenied(String),
    /// The request would take a namespace over its quota.
    #[error("quota exceeded in namespace {namespace}: {why}")]
    QuotaExceeded {
        /// The namespace.
        namespace: Label,
        /// The limit, and what to do.
        why: String,
    },
    /// There is no such token.
    #[error("there is no token {0}")]
    TokenNotFound(Label),
    /// The name of a new token is taken.
    #[error("token {0} already exists; revoke it first or choose another name")]
    TokenExists(Label),
    /// There is no such template.
    #[error("there is no template {0}{hint}", hint = install_hint(.0))]
    TemplateNotFound(SandboxName),
    /// The name of a new template is taken.
    #[error("template {0} already exists; update it or choose another name")]
    TemplateExists(SandboxName),
    /// The template has changed.
    #[error("template {name} is at revision {actual}, not {expected}: read it again")]
    TemplateChanged {
        /// The template.
        name: SandboxName,
        /// What the caller expected.
        expected: Revision,
        /// Its revision.
        actual: Revision,
    },
    /// There is no such job.
    #[error("there is no job {0}; a finished job is deleted after its retention")]
    JobNotFound(String),
    /// The jobs have reached the limit of their bytes or of their number.
    #[error(
        "the cluster's jobs have reached their limit of 1 GiB or of {MAX_JOBS} jobs; wait for some to finish, delete \
         results, or submit jobs with a shorter retention"
    )]
    TooManyJobs,
    /// There is no such SSH key.
    #[error("there is no SSH key {0}")]
    SshKeyNotFound(SshKeyId),
    /// The SSH key belongs to another namespace, which the caller may not know of.
    #[error(
        "SSH key {0} is registered for another namespace; have it removed there, or, if somebody else has \
         registered your key, add it on a machine that has the private key"
    )]
    SshKeyExists(SshKeyId),
    /// The namespace has no such blob.
    #[error("there is no blob {0} in this namespace; upload it first")]
    BlobNotFound(BlobDigest),
    /// There is no such cluster image.
    #[error("there is no image {0}; `sandkeeper image list` shows the images")]
    ImageNotFound(String),
    /// There is no such build.
    #[error("there is no build {0}; a finished build is deleted after 7 days")]
    BuildNotFound(Uuid),
    /// The namespace has no such secret.
    #[error("there is no secret {name} in namespace {namespace}; `sandkeeper secret set {name}` creates it")]
    SecretNotFound {
        /// The namespace.
        namespace: Label,
        /// The secret.
        name: SmolStr,
    },
    /// The name of a new secret is taken.
    #[error("secret {0} already exists; replace its value or choose another name")]
    SecretExists(SmolStr),
    /// A sandbox's files cannot be copied or kept, because it has no disk. Since version 18.
    #[error("{0}")]
    NeedsDisk(String),
    /// There is no such issuer. Since version 19.
    #[error("there is no issuer {0}; see `sandkeeper issuer list`")]
    IssuerNotFound(Label),
}

impl Rejection {
    /// One violated field.
    pub fn invalid(field: &str, description: impl Into<String>) -> Self {
        Self::Invalid(vec![Violation::new(field, description)])
    }

    /// A stable, upper-case name: the `reason` of `google.rpc.ErrorInfo`.
    pub fn code(&self) -> &'static str {
        self.reason().name()
    }

    /// The [code](Self::code) as a type.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Invalid(_) => Reason::Invalid,
            Self::SandboxNotFound(_) => Reason::SandboxNotFound,
            Self::AgentNotFound(_) => Reason::AgentNotFound,
            Self::NameTaken { .. } => Reason::NameTaken,
            Self::RequestIdReused(_) => Reason::RequestIdReused,
            Self::RolledBack { .. } => Reason::RolledBack,
            Self::NoCapacity(_) => Reason::NoCapacity,
            Self::QueueFull => Reason::QueueFull,
            Self::TooManyRequests => Reason::TooManyRequests,
            Self::TooManyAgents => Reason::TooManyAgents,
            Self::RevisionMoved { .. } | Self::TemplateChanged { .. } => Reason::RevisionMoved,
            Self::FailedPrecondition(_) | Self::NeedsDisk(_) => Reason::FailedPrecondition,
            Self::InBatch { why, .. } => why.reason(),
            Self::StreamForgotten(_) => Reason::StreamForgotten,
            Self::StreamSuperseded(_) => Reason::StreamSuperseded,
            Self::StreamClientExists(_) => Reason::StreamClientExists,
            Self::Acknowledged { .. } => Reason::Acknowledged,
            Self::StreamWindowFull { .. } => Reason::StreamWindowFull,
            Self::TooManyStreamClients => Reason::TooManyStreamClients,
            Self::TooMuchKept => Reason::TooMuchKept,
            Self::VolumeNotFound(_) => Reason::VolumeNotFound,
            Self::VolumeExists(_) => Reason::VolumeExists,
            Self::VolumeInUse { .. } => Reason::VolumeInUse,
            Self::SnapshotNotFound(_) => Reason::SnapshotNotFound,
            Self::SnapshotExists { .. } => Reason::SnapshotExists,
            Self::SnapshotInUse { .. } => Reason::SnapshotInUse,
            Self::NoVolumeStore => Reason::NoVolumeStore,
            Self::TooManyVolumes(_) => Reason::TooManyVolumes,
            Self::Unauthenticated(_) => Reason::Unauthenticated,
            Self::PermissionDenied(_) => Reason::PermissionDenied,
            Self::QuotaExceeded { .. } => Reason::QuotaExceeded,
            Self::IssuerNotFound(_) => Reason::IssuerNotFound,
            Self::TokenNotFound(_) => Reason::TokenNotFound,
            Self::TokenExists(_) => Reason::TokenExists,
            Self::TemplateNotFound(_) => Reason::TemplateNotFound,
            Self::TemplateExists(_) => Reason::TemplateExists,
            Self::JobNotFound(_) => Reason::JobNotFound,
            Self::TooManyJobs => Reason::TooManyJobs,
            Self::SshKeyNotFound(_) => Reason::SshKeyNotFound,
            Self::SshKeyExists(_) => Reason::SshKeyExists,
            Self::BlobNotFound(_) => Reason::BlobNotFound,
            Self::ImageNotFound(_) => Reason::ImageNotFound,
            Self::BuildNotFound(_) => Reason::BuildNotFound,
            Self::SecretNotFound { .. } => Reason::SecretNotFound,
            Self::SecretExists(_) => Reason::SecretExists,
        }
    }
}

/// The templates that `sandkeeper template install` builds.
const BUILT_IN_TEMPLATES: [&str; 1] = ["base"];

fn install_hint(SandboxName { name, .. }: &SandboxName) -> String {
    if BUILT_IN_TEMPLATES.contains(&name.as_str()) {
        format!("; build it with `sandkeeper template install {name}`")
    } else {
        String::new()
    }
}

struct Violations<'a>(&'a [Violation]);

impl fmt::Display for Violations<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, violation) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{}: {}", violation.field, violation.description)?;
        }
        Ok(())
    }
}
