//! The public Rust paths of release 0.1.0. This file does not compile if one of them disappears.
//!
//! Never remove a line: leave a re-export or a type alias at the old path. Generated protobuf types are checked through
//! their descriptors, in `cluster-tests/tests/compatibility/interfaces.rs`.

#![allow(unused_imports, deprecated, reason = "resolving the paths is the check")]

use sandkeeper_agent::config::{
    AgentConfig as _, Capacity as _, ContainerdConfig as _, DEFAULT_HEARTBEAT_INTERVAL as _,
    DEFAULT_POOL as _, DEFAULT_PORT_RANGE as _, DEFAULT_PROCESSES as _, DEFAULT_SUBNET as _,
    DEFAULT_TERMINATE_GRACE as _, NetworkConfig as _, ProcessConfig as _, RuntimeConfig as _,
    SimulatedConfig as _, default_agent_id as _,
};
use sandkeeper_agent::images::{
    ContainerdFault as _, DEFAULT_PULL_DEADLINE as _, DEFAULT_SNAPSHOTTER as _, DEFAULT_SOCKET as _,
    Image as _, ImageError as _, ImageList as _, ImageName as _, Images as _, ImagesConfig as _,
    ListedImage as _, NAMESPACE as _, Progress as _, RegistryConfig as _, Stage as _,
};
use sandkeeper_agent::shim::{
    GENERATION_VARIABLE as _, GUARD as _, ID_VARIABLE as _, SERVER as _, SHIM as _, run as _,
};
use sandkeeper_agent::simulated::run as _;
use sandkeeper_agent::{
    AgentConfig as _, AgentError as _, Capacity as _, ContainerdConfig as _, FileFault as _,
    LedgerError as _, NetworkFault as _, ProcessConfig as _, RuntimeConfig as _, RuntimeFault as _,
    SimulatedConfig as _, config as _, images as _, run as _, shim as _, simulated as _,
};
use sandkeeper_archive::{ArchiveError as _, Place as _, pack as _, unpack as _};
use sandkeeper_client::{
    BackupStream as _, Bytes as _, Client as _, ClientBuilder as _, ClientError as _, Code as _,
    ConfigError as _, CreateAnswer as _, CreateAnswers as _, CreateSender as _, CreateStream as _,
    DEFAULT_DEADLINE as _, Exec as _, ExecEvent as _, ExecInput as _, ExecOutput as _, ExecTask as _,
    FieldViolation as _, LogStream as _, Refusal as _, Selection as _, ServerFailure as _,
    ServerFailureKind as _, Watch as _, v1 as _,
};
use sandkeeper_control::agents::members::follow as _;
use sandkeeper_control::agents::{
    AgentGate as _, Dirty as _, MAX_TUNNELS as _, Session as _, Sessions as _, Turns as _, members as _,
};
use sandkeeper_control::api::convert::{MAX_REQUEST_BYTES as _, Retention as _};
use sandkeeper_control::api::status::DOMAIN as _;
use sandkeeper_control::api::{
    ACTOR_KEY as _, Api as _, DEFAULT_DEADLINE as _, DEFAULT_LONG_DEADLINE as _, MAX_ACTOR_BYTES as _,
    MAX_CREATE_STREAMS as _, MAX_DEADLINE as _, MAX_STREAMS as _, MAX_WATCHERS as _, PUBLIC_SERVICES as _,
    Parts as _, Retention as _, Searcher as _, convert as _, public_descriptors as _, serve as _,
    status as _,
};
use sandkeeper_control::applier::losses::run as _;
use sandkeeper_control::applier::{
    AgentView as _, Sent as _, SentKind as _, Step as _, dispatch as _, losses as _, reconcile as _,
};
use sandkeeper_control::backup::{
    BackupError as _, BackupInfo as _, RestoredInfo as _, restore as _, verify as _,
};
use sandkeeper_control::clock::{Clocks as _, LeaderClock as _};
use sandkeeper_control::commands::{CommandForwarder as _, Commands as _, SubmitError as _};
use sandkeeper_control::config::{
    CLUSTER_VERSION as _, Config as _, DEFAULT_API_PORT as _, DEFAULT_CATCH_UP_ENTRIES as _,
    DEFAULT_ELECTION as _, DEFAULT_HEARTBEAT as _, DEFAULT_HTTP_PORT as _, DEFAULT_LOST_AFTER as _,
    DEFAULT_ORPHAN_GRACE as _, DEFAULT_PEER_PORT as _, DEFAULT_REQUEST_RETENTION as _,
    DEFAULT_RETAIN_BYTES as _, DEFAULT_RETAIN_ENTRIES as _, DEFAULT_SERVER_REQUEST_RETENTION as _,
    DEFAULT_SNAPSHOT_LOG_BYTES as _, HEARTBEATS_AN_ELECTION as _, Placement as _,
};
use sandkeeper_control::decider::{
    Answer as _, CommandQueue as _, Consensus as _, Fate as _, Full as _, LeaderKnowledge as _,
    MAX_QUEUED_BYTES as _, MAX_QUEUED_COMMANDS as _, MAX_QUEUED_NEW_WORK as _, QueueSender as _, Queued as _,
    Refusal as _, Surroundings as _, Teller as _, Undecided as _, queue as _, run as _, supervise as _,
};
use sandkeeper_control::disk::{
    DiskSpace as _, LOW_WATER as _, LowDisks as _, LowNode as _, Room as _, keep as _,
};
use sandkeeper_control::history::checkpoints::{Checkpoint as _, Checkpoints as _, INTERVAL as _};
use sandkeeper_control::history::feed::{AppliedEntry as _, Digests as _, FEED_BYTES as _, Feed as _};
use sandkeeper_control::history::fold::{
    Fold as _, LogSource as _, SourceError as _, applied as _, first_revision as _, revision_after as _,
};
use sandkeeper_control::history::{
    AppliedEntry as _, Digests as _, Elsewhere as _, FEED_BYTES as _, History as _, HistoryError as _,
    checkpoints as _, digests_of as _, feed as _, fold as _,
};
use sandkeeper_control::http::{Pages as _, serve as _, starting as _};
use sandkeeper_control::inspect::{
    InspectError as _, InspectedLog as _, InspectedSnapshot as _, Inspection as _, Problem as _,
    Verification as _, VerifiedFiles as _, VerifyProgress as _, inspect as _, verify as _,
};
use sandkeeper_control::metrics::{
    CallLabels as _, CommandLabels as _, Metrics as _, Number as _, OneLabel as _, Sources as _,
};
use sandkeeper_control::raft::bootstrap::{
    BootstrapError as _, Entered as _, announce_addresses as _, enter as _,
};
use sandkeeper_control::raft::digests::NoDigests as _;
use sandkeeper_control::raft::node::{
    Disk as _, MemberStatus as _, NodeStatus as _, Proposal as _, ProposeError as _, RaftNode as _,
    Role as _, StartError as _,
};
use sandkeeper_control::raft::peer_service::{
    EventFinder as _, Forwarder as _, PeerApi as _, PeerServer as _,
};
use sandkeeper_control::raft::peers::{
    Admit as _, Introduce as _, InvalidAddress as _, PeerClient as _, Peers as _,
};
use sandkeeper_control::raft::replica::{Replica as _, View as _, WaitError as _};
use sandkeeper_control::raft::types::{
    Applied as _, EntryData as _, LogEntry as _, LogId as _, Member as _, NodeId as _, Snapshot as _,
    SnapshotMeta as _, StoredMembership as _, Vote as _,
};
use sandkeeper_control::raft::{
    LeaderTerm as _, LocalNode as _, MembershipError as _, OtherCluster as _, REMOVED as _, RaftNode as _,
    ReadError as _, bootstrap as _, digests as _, node as _, peer_service as _, peers as _, replica as _,
    types as _,
};
use sandkeeper_control::server::{ServerError as _, run as _};
use sandkeeper_control::storage::identity::NodeIdentity as _;
use sandkeeper_control::storage::lock::DataDirLock as _;
use sandkeeper_control::storage::log::{
    FetchedLog as _, HistoryError as _, HistoryStart as _, LogOptions as _, LogReader as _, LogStats as _,
    LogStore as _,
};
use sandkeeper_control::storage::snapshot::{
    CHUNK_BYTES as _, MAX_HEADER_BYTES as _, ReceiveError as _, SnapshotBody as _, SnapshotFile as _,
    SnapshotId as _, SnapshotReceiver as _, SnapshotStore as _, SnapshotWriter as _,
};
use sandkeeper_control::storage::{
    StorageError as _, describe as _, identity as _, lock as _, log as _, snapshot as _,
};
use sandkeeper_control::{
    agents as _, api as _, applier as _, backup as _, clock as _, commands as _, config as _, decider as _,
    disk as _, history as _, http as _, inspect as _, metrics as _, raft as _, server as _, storage as _,
    worker_threads as _,
};
use sandkeeper_load::{
    Cost as _, DEFAULT_BATCH as _, Found as _, Load as _, LoadError as _, Meter as _, Row as _, Summary as _,
    Target as _, Used as _, WRITERS as _, Work as _, connections as _, fan_out as _, median as _,
};
use sandkeeper_proto::encoded::{WatchEventsResponse as _, event_service_server as _};
use sandkeeper_proto::socket::{CoalescingSocket as _, connect_lazy as _};
use sandkeeper_proto::{
    FILE_DESCRIPTOR_SET as _, MAX_MESSAGE_BYTES as _, descriptor_pool as _, encoded as _, internal as _,
    socket as _, v1 as _,
};
use sandkeeper_statemachine::limits::{
    DEFAULT_RECOVERY_TIMEOUT_SECONDS as _, MAX_ACTOR_BYTES as _, MAX_ADOPTION_BYTES as _, MAX_AGENTS as _,
    MAX_AGENTS_EXPLAINED as _, MAX_ARG_BYTES as _, MAX_ARGS as _, MAX_BATCH_CREATES as _,
    MAX_BULK_BYTES as _, MAX_CPU_MILLIS as _, MAX_DECISION_BYTES as _, MAX_DURATION_NANOS as _,
    MAX_ENDPOINT_BYTES as _, MAX_ENV_BYTES as _, MAX_ENVS as _, MAX_GRACE_NANOS as _,
    MAX_HOUSEKEEPING_EVENTS as _, MAX_KEPT_BYTES as _, MAX_LABEL_TEXT_BYTES as _, MAX_LABELS as _,
    MAX_MEMORY_BYTES as _, MAX_PLACEMENT_CHECKS as _, MAX_PORTS as _, MAX_PROBE_NANOS as _,
    MAX_REASON_BYTES as _, MAX_RECOVERY_TIMEOUT_SECONDS as _, MAX_REFUSALS as _, MAX_REQUESTS as _,
    MAX_SLOTS as _, MAX_START_TIMEOUT_NANOS as _, MAX_STREAM_CLIENTS as _, MAX_TEXT_BYTES as _,
    MAX_UNKNOWN_TOLD as _, MAX_WAITING as _, MAX_WAITING_SHAPES as _, MIN_PROBE_NANOS as _,
    MIN_RECOVERY_TIMEOUT_SECONDS as _, RESERVED_REQUESTS as _, STREAM_WINDOW as _, Violation as _,
    check_agent as _, check_create as _, check_grace as _, check_program as _, check_update as _,
};
use sandkeeper_statemachine::{
    Actor as _, Adoptable as _, Adoption as _, Agent as _, AgentExplained as _, AgentId as _, AgentSpec as _,
    AgentStatus as _, Applied as _, BatchSandbox as _, CLUSTER_VERSION as _, CallerId as _, Capacity as _,
    Check as _, Cluster as _, Command as _, Connection as _, CreateSandbox as _, DIGEST_FORM as _,
    DecodeError as _, Digest as _, Draft as _, Drain as _, ENTRY_FORMAT as _, Entry as _, EntryHead as _,
    Event as _, EventKind as _, Expiry as _, Explanation as _, FailurePolicy as _, FleetCapacity as _,
    Generation as _, Hashed as _, Header as _, Held as _, Impossible as _, Incarnation as _,
    InvalidName as _, Label as _, Labels as _, Lifecycle as _, MAX_CHUNK_BYTES as _, MAX_ENTRY_BYTES as _,
    MAX_LABEL_BYTES as _, MAX_REQUEST_ID_BYTES as _, Mode as _, NameIndex as _, Network as _,
    NetworkMode as _, Origin as _, Outcome as _, Phase as _, Placement as _, PortRange as _, Probe as _,
    PublishedPort as _, RecordSum as _, Rejection as _, RememberedBatch as _, Report as _,
    ReportedState as _, Request as _, RequestId as _, RequestKey as _, RequestMemory as _,
    RequestRecord as _, RequestRef as _, RequestResult as _, Resources as _, Restored as _, Revision as _,
    Sandbox as _, SandboxCreated as _, SandboxId as _, SandboxName as _, SandboxRecord as _, SandboxRef as _,
    SandboxSpec as _, SandboxUpdate as _, Shape as _, Shortage as _, SnapshotError as _, SnapshotPiece as _,
    State as _, Status as _, StreamAnswer as _, StreamClient as _, StreamKey as _, StreamPosition as _,
    Subject as _, Surroundings as _, TOGETHER_NANOS as _, Target as _, Template as _, Term as _,
    TextMap as _, Timestamp as _, UnknownByAgent as _, UnknownSandbox as _, chain as _, decide as _,
    limits as _,
};
