//! Sandkeeper's pure state machine: commands are decided into events, and events are applied to the state.
//!
//! - [`Command`]s come from callers, agents and the leader's reconcilers. [`Draft::decide`] turns them into [`Event`]s,
//!   or a [`Rejection`]. Only the leader does this.
//! - [`Entry`]s carry events through Raft. [`State::apply`] applies them identically on every replica.
//!
//! Architecture invariant: nothing here reads a clock, does IO, generates a random number, starts a thread, or depends
//! on the order of a hash table. This crate's `clippy.toml` bans the APIs that do.

mod access;
mod apply;
mod cluster;
mod command;
mod context;
mod credentials;
mod decide;
mod draft;
mod encoding;
mod entry;
mod event;
mod fleet;
mod image;
mod image_name;
mod job;
pub mod limits;
mod placement;
mod rejection;
mod spec;
mod state;
mod status;
#[cfg(test)]
mod tests;
mod values;
mod version;
mod volume;

pub use access::actor::Actor;
pub use access::egress_rules::{EgressChange, EgressHeader, EgressOptions, EgressRules};
pub use access::{
    AccessCommand, AccessEvent, Amounts, Credential, EgressAuthority, EgressCommand, EgressEvent, Grants,
    Isolation, JoinTerms, Joined, NewSecret, Principal, Purpose, Quota, QuotaChange, Reencryption, Role,
    Rotation, RulesChange, SandboxRules, SdkDefaults, SdkDefaultsChange, SealedRecord, SealedValue, Secret,
    SshCommand, SshEvent, SshHostKey, SshKey, SshKeyId, SshKeyOrigin, SshPublicKey, Token, TokenId,
    TokenProof, TokenSpec, TokenState, Usage,
};
pub use access::{
    ClaimCondition, ClaimRule, Claims, Issuer, Login, PeopleCommand, PeopleEvent, Resource, SignIn,
};
pub use access::{EscrowedKey, MAX_ESCROWED_KEYS, Protection, ProtectionChange};
pub use apply::Applied;
pub use cluster::backups::{BackupChange, BackupSettings, Backups, StoredBackup};
pub use cluster::timeline::{MIN_TIME_CORRECTION, Timeline};
pub use command::{
    BlobAction, CallerId, CatalogAction, CatalogCommand, Command, CreateSandbox, Departure, Expiry,
    IndexAction, JobCommand, NewBuild, Report, ReportedState, Request, SandboxRef, StartMode, StreamPosition,
    Target,
};
#[doc(hidden)]
pub use context::DecisionContext as Surroundings;
pub use context::unknown::{Adoptable, Origin, UnknownByAgent, UnknownSandbox};
pub use context::{DecisionContext, Placement, Reservations, StoreStatus};
pub use credentials::HostAccess;
pub use decide::{
    Adoption, AgentExplained, Explanation, Outcome, check_cluster_version, check_forkable, check_not_warm,
    decide,
};
pub use draft::Draft;
pub use encoding::{EncodingError, decode};
pub use entry::{DecodeError, ENTRY_FORMAT, Entry, EntryHead, MAX_ENTRY_BYTES};
pub use event::{
    EnvChange, Event, EventKind, Header, ImageChange, RequestMemory, RequestRef, SandboxCreated,
    SandboxUpdate, Subject,
};
pub use event::{NewTtl, TtlMode};
pub use fleet::agent_spec::AgentSpec;
pub use fleet::capabilities::{Capabilities, MissingCapability};
pub use fleet::pressure::Pressure;
pub use image::{
    BLOB_GRACE, BlobState, Build, BuildFailure, BuildInput, BuildProgress, BuildResult, CatalogChange,
    CatalogEvent, ImageContent, ImageIndex, IndexProgress, Item, ItemKey, LayerIndex, MAX_BLOB_BYTES,
    MAX_BLOBS, StoredBlob, UPLOAD_LEASE,
};
pub use image_name::{BlobDigest, ClusterImage, ImageName};
pub use job::{
    Blob, JobCallback, JobEvent, JobFile, JobInput, JobNeeds, JobNote, JobOptions, JobResult, Payload,
    RunMemory, Verdict,
};
pub use limits::job::{MAX_JOB_BYTES, MAX_JOB_FILES, MAX_JOB_INPUT_BYTES, MAX_JOB_OUTPUT_BYTES, check_job};
pub use placement::{Shortage, VolumeShortage};
pub use rejection::Rejection;
pub use spec::devices::{DeviceRequest, InvalidDevice};
pub use spec::host_dirs::{HostDir, HostDirNeeds, HostMount};
pub use spec::lifecycle::{Check, Lifecycle, Probe};
pub use spec::named_template::{
    Backoff, Blocked, FromTemplate, InstanceSpec, TemplateAction, TemplateChange, TemplateCommand,
    TemplateEvent, TemplateName, TemplateSpec, WarmRange,
};
pub use spec::network::{Connection, Network, NetworkMode, PortRange, PublishedPort};
pub use spec::options::{
    BuilderNeeds, ExpiryPolicy, IdleAction, IdlePolicy, ImageMount, OptionNeeds, SandboxOptions,
};
/// The earlier name of [`SharedSpec`].
pub use spec::shared_spec::SharedSpec as Template;
pub use spec::shared_spec::{KeptLayer, RunLimit, Shape, SharedSpec, TemplateOrigin, TemplateStart};
pub use spec::{FailurePolicy, Mode, RUNTIME_CLASS_LABEL, SandboxSpec};
pub use state::digest::{DIGEST_FORM, RecordSum, chain};
pub use state::snapshot::{MAX_CHUNK_BYTES, SnapshotError, SnapshotPiece};
pub use state::{Account, Credentials};
pub use state::{
    Agent, AgentDevice, AgentStatus, BatchSandbox, Cluster, Consumption, CopyVerdict, DiskCapacity, Drain,
    Facet, FleetCapacity, FoundImage, Hashed, Held, Impossible, Job, JobGroup, JobProgress, JobQueue,
    LayerVersion, Listing, MAX_BASES, MemorySnapshot, NameIndex, NamedTemplate, Phase, Pin, PoolDemand,
    PoolStatus, ReadableLayer, Reference, RememberedBatch, RequestKey, RequestRecord, RequestResult,
    Restored, Sandbox, SandboxRecord, Search, StartOrder, StartPosition, State, Status, StreamAnswer,
    StreamClient, Suspension, TOGETHER_NANOS, USAGE_DAY, USAGE_HOUR, USAGE_HOURLY_DAYS, Volume, VolumeKey,
    VolumeSnapshot,
};
pub use status::cause::{CauseKind, SaveState, StatusCause};
pub use status::wait::Wait;
pub use values::allotment::Allotment;
pub use values::ids::{
    AgentId, Digest, Generation, Incarnation, InvalidName, Label, MAX_LABEL_BYTES, MAX_REQUEST_ID_BYTES,
    RequestId, Revision, SandboxId, SandboxName, StreamKey, Term, Timestamp,
};
pub use values::overcommit::Overcommit;
pub use values::owner::{Owner, Reach};
pub use values::resources::{Capacity, Resources};
pub use values::text_map::{Labels, TextMap};
pub use version::{
    BACKUPS_SINCE, BOXES_SINCE, CASE_LINKS_SINCE, CLUSTER_VERSION, DERIVED_ACCESS_SINCE, IMAGES_SINCE,
    INDEXES_SINCE, JOBS_SINCE, JUDGE_SINCE, KEPT_FILES_SINCE, KEPT_SETTINGS_SINCE, PRESSURE_SINCE,
    REPAIRS_SINCE, SECURITY_SINCE, TAGGED_FIELDS_SINCE, TEAMS_SINCE, TEMPLATES_SINCE, VOLUMES_SINCE,
};
pub use version::{
    DEVICES_SINCE, LAYERS_SINCE, PEOPLE_SINCE, PROTECTION_SINCE, RESERVATIONS_SINCE, TIME_CORRECTIONS_SINCE,
};
pub use volume::{
    Checkpoint, CheckpointChange, CheckpointOffer, CopyFault, Damage, FaultKind, Fork, ForkMemory, HOME_PATH,
    LocalCopy, Mount, MountRequest, OwnedVolume, SavedMemory, SnapshotEvent, SnapshotName, SnapshotOrigin,
    VolumeCommand, VolumeEvent, VolumeId, VolumeKind, VolumeName, VolumeRequests, VolumeSubject,
};
