//! The table of reasons. A released name never changes.

use crate::{Class, Retry};

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $class:ident, $retry:ident;)*) => {
        /// Why a request has failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Its name in `google.rpc.ErrorInfo` and in JSON.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// The reason with this name, or [`Self::Unknown`].
            pub fn from_name(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)*
                    _ => Self::Unknown,
                }
            }

            /// Its class, which is also its gRPC status code.
            pub const fn class(self) -> Class {
                match self {
                    $(Self::$variant => Class::$class,)*
                }
            }

            /// Whether a retry can help. A lack of capacity or quota may also be permanent, which its details tell.
            pub const fn retry(self) -> Retry {
                match self {
                    $(Self::$variant => Retry::$retry,)*
                }
            }
        }
    };
}

reasons! {
    /// A field of a gRPC request is invalid.
    Invalid = "INVALID", InvalidArgument, Never;
    /// A field, parameter or header of an HTTP request is invalid.
    InvalidArgument = "INVALID_ARGUMENT", InvalidArgument, Never;
    /// The content differs from its stated digest or size.
    BlobMismatch = "BLOB_MISMATCH", InvalidArgument, Never;
    /// The headers of an HTTP request exceed the limit.
    HeadersTooLarge = "HEADERS_TOO_LARGE", InvalidArgument, Never;
    /// The route does not have this HTTP method.
    MethodNotAllowed = "METHOD_NOT_ALLOWED", InvalidArgument, Never;
    /// The route does not accept this type of body.
    UnsupportedMediaType = "UNSUPPORTED_MEDIA_TYPE", InvalidArgument, Never;
    /// The operation needs a sandbox with a disk.
    NoDisk = "NO_DISK", InvalidArgument, Never;
    /// There is no such route or object.
    NotFound = "NOT_FOUND", NotFound, Never;
    /// There is no such sandbox.
    SandboxNotFound = "SANDBOX_NOT_FOUND", NotFound, Never;
    /// There is no such agent.
    AgentNotFound = "AGENT_NOT_FOUND", NotFound, Never;
    /// There is no such control node.
    MemberNotFound = "MEMBER_NOT_FOUND", NotFound, Never;
    /// There is no such volume.
    VolumeNotFound = "VOLUME_NOT_FOUND", NotFound, Never;
    /// There is no such snapshot.
    SnapshotNotFound = "SNAPSHOT_NOT_FOUND", NotFound, Never;
    /// There is no such token.
    TokenNotFound = "TOKEN_NOT_FOUND", NotFound, Never;
    /// There is no such issuer.
    IssuerNotFound = "ISSUER_NOT_FOUND", NotFound, Never;
    /// No owner has this name.
    OwnerNotFound = "OWNER_NOT_FOUND", NotFound, Never;
    /// There is no such template.
    TemplateNotFound = "TEMPLATE_NOT_FOUND", NotFound, Never;
    /// There is no such SSH key.
    SshKeyNotFound = "SSH_KEY_NOT_FOUND", NotFound, Never;
    /// There is no such secret.
    SecretNotFound = "SECRET_NOT_FOUND", NotFound, Never;
    /// There is no such job.
    JobNotFound = "JOB_NOT_FOUND", NotFound, Never;
    /// There is no such blob.
    BlobNotFound = "BLOB_NOT_FOUND", NotFound, Never;
    /// There is no such image.
    ImageNotFound = "IMAGE_NOT_FOUND", NotFound, Never;
    /// There is no such build.
    BuildNotFound = "BUILD_NOT_FOUND", NotFound, Never;
    /// The agent does not know the task that the caller resumes.
    TaskNotFound = "TASK_NOT_FOUND", NotFound, Never;
    /// The volume store lacks an object of a checkpoint.
    ObjectMissing = "OBJECT_MISSING", NotFound, Never;
    /// The sandbox exists, but the file, process or user does not.
    NotFoundInSandbox = "NOT_FOUND_IN_SANDBOX", NotFound, Never;
    /// A live sandbox has this name.
    NameTaken = "NAME_TAKEN", AlreadyExists, Never;
    /// A different request has used this ID.
    RequestIdReused = "REQUEST_ID_REUSED", AlreadyExists, Never;
    /// A create stream with this client ID exists.
    StreamClientExists = "STREAM_CLIENT_EXISTS", AlreadyExists, Never;
    /// A volume has this name.
    VolumeExists = "VOLUME_EXISTS", AlreadyExists, Never;
    /// A snapshot has this name.
    SnapshotExists = "SNAPSHOT_EXISTS", AlreadyExists, Never;
    /// A token has this name.
    TokenExists = "TOKEN_EXISTS", AlreadyExists, Never;
    /// A template has this name.
    TemplateExists = "TEMPLATE_EXISTS", AlreadyExists, Never;
    /// A secret has this name.
    SecretExists = "SECRET_EXISTS", AlreadyExists, Never;
    /// Another namespace has the SSH key.
    SshKeyExists = "SSH_KEY_EXISTS", AlreadyExists, Never;
    /// The file exists, or a running process has the name.
    ExistsInSandbox = "EXISTS_IN_SANDBOX", AlreadyExists, Never;
    /// The credentials are missing or not valid.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, Never;
    /// The server requires TLS, and the client does not use it.
    TlsRequired = "TLS_REQUIRED", Unauthenticated, Never;
    /// The client uses TLS, and the server does not.
    TlsNotSupported = "TLS_NOT_SUPPORTED", Unauthenticated, Never;
    /// The client does not trust the server's certificate authority.
    TlsUntrustedCa = "TLS_UNTRUSTED_CA", Unauthenticated, Never;
    /// The server has rejected the client's certificate.
    TlsCertificateRejected = "TLS_CERTIFICATE_REJECTED", Unauthenticated, Never;
    /// The server's certificate is not valid for its address.
    TlsBadServerCertificate = "TLS_BAD_SERVER_CERTIFICATE", Unauthenticated, Never;
    /// The caller's role or grants do not allow the request.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, Never;
    /// The sandbox's user may not access the file, or the port is not the sandbox's.
    DeniedInSandbox = "DENIED_IN_SANDBOX", PermissionDenied, Never;
    /// Egress rules forbid listeners in the sandbox.
    ReverseForwardingDenied = "REVERSE_FORWARDING_DENIED", PermissionDenied, Never;
    /// A page of another site has sent a request to a preview.
    CrossOriginRequest = "CROSS_ORIGIN_REQUEST", PermissionDenied, Never;
    /// The preview is private, or does not exist.
    PreviewPrivate = "PREVIEW_PRIVATE", PermissionDenied, Never;
    /// No agent has capacity for the sandbox.
    NoCapacity = "NO_CAPACITY", ResourceExhausted, Later;
    /// The request would exceed the namespace's quota.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, Later;
    /// Too many sandboxes wait for capacity.
    QueueFull = "QUEUE_FULL", ResourceExhausted, Later;
    /// Too many requests are remembered, or in progress.
    TooManyRequests = "TOO_MANY_REQUESTS", ResourceExhausted, Later;
    /// The replicated state has reached its size limit.
    TooMuchKept = "TOO_MUCH_KEPT", ResourceExhausted, Later;
    /// The cluster has reached its limit of agents.
    TooManyAgents = "TOO_MANY_AGENTS", ResourceExhausted, Later;
    /// The cluster has reached its limit of volumes or snapshots.
    TooManyVolumes = "TOO_MANY_VOLUMES", ResourceExhausted, Later;
    /// The cluster has reached its limit of jobs.
    TooManyJobs = "TOO_MANY_JOBS", ResourceExhausted, Later;
    /// The node is already checking the volume store.
    TooManyStoreChecks = "TOO_MANY_STORE_CHECKS", ResourceExhausted, Later;
    /// The cluster has reached its limit of create streams.
    TooManyStreamClients = "TOO_MANY_STREAM_CLIENTS", ResourceExhausted, Later;
    /// The gateway has reached a limit of connections.
    TooManyConnections = "TOO_MANY_CONNECTIONS", ResourceExhausted, Later;
    /// The node has reached its limit of watches.
    TooManyWatchers = "TOO_MANY_WATCHERS", ResourceExhausted, Elsewhere;
    /// The node has reached a limit of streams or connections.
    TooManyStreams = "TOO_MANY_STREAMS", ResourceExhausted, Elsewhere;
    /// The node, the agent or the sandbox has reached a limit of tasks.
    TooManyTunnels = "TOO_MANY_TUNNELS", ResourceExhausted, Elsewhere;
    /// The caller has too many concurrent calls.
    TooManyCalls = "TOO_MANY_CALLS", ResourceExhausted, Later;
    /// The caller has exceeded its rate of requests.
    RateLimited = "RATE_LIMITED", ResourceExhausted, Later;
    /// The keys of an issuer cannot be fetched from its provider.
    ProviderUnreachable = "PROVIDER_UNREACHABLE", FailedPrecondition, Never;
    /// The create stream has too many unacknowledged responses.
    StreamWindowFull = "STREAM_WINDOW_FULL", ResourceExhausted, Later;
    /// The node has needed the memory of an unfinished request.
    UploadEvicted = "UPLOAD_EVICTED", ResourceExhausted, Later;
    /// The gateway has no memory left for bodies.
    BodyMemoryExhausted = "BODY_MEMORY_EXHAUSTED", ResourceExhausted, Later;
    /// A queue of the server is full.
    Overloaded = "OVERLOADED", ResourceExhausted, Later;
    /// This node has no disk space for a snapshot.
    NodeDiskLow = "NODE_DISK_LOW", ResourceExhausted, Elsewhere;
    /// The disk of a control node is almost full.
    DiskLow = "DISK_LOW", ResourceExhausted, Later;
    /// The watcher has fallen behind.
    SlowWatcher = "SLOW_WATCHER", ResourceExhausted, Later;
    /// A message or a body exceeds its size limit.
    RequestTooLarge = "REQUEST_TOO_LARGE", ResourceExhausted, Never;
    /// A listing exceeds its limit of entries.
    TooManyEntries = "TOO_MANY_ENTRIES", ResourceExhausted, Never;
    /// The object has changed since the caller read it.
    RevisionMoved = "REVISION_MOVED", Aborted, Never;
    /// The client has opened another create stream.
    StreamSuperseded = "STREAM_SUPERSEDED", Aborted, Never;
    /// The view that the list began with is gone.
    ListExpired = "LIST_EXPIRED", Aborted, Never;
    /// The stream of logs has broken.
    LogsFailed = "LOGS_FAILED", Aborted, Later;
    /// The task may have started, and its outcome is unknown.
    ExecBroken = "EXEC_BROKEN", Aborted, Never;
    /// A watch of files has missed events.
    EventsLost = "EVENTS_LOST", Aborted, Never;
    /// The object's state does not allow the request.
    FailedPrecondition = "FAILED_PRECONDITION", FailedPrecondition, Never;
    /// The cluster no longer remembers the create stream.
    StreamForgotten = "STREAM_FORGOTTEN", FailedPrecondition, Never;
    /// The client has already acknowledged this response.
    Acknowledged = "ACKNOWLEDGED", FailedPrecondition, Never;
    /// The sandbox is not running.
    NotRunning = "NOT_RUNNING", FailedPrecondition, Later;
    /// The sandbox has never had an agent.
    NotAllocated = "NOT_ALLOCATED", FailedPrecondition, Never;
    /// The sandbox could not start, and its create was undone.
    RolledBack = "ROLLED_BACK", FailedPrecondition, Never;
    /// The sandbox was terminated, or its create was undone at its queue timeout.
    Terminated = "TERMINATED", FailedPrecondition, Never;
    /// The sandbox was stopped before it ran.
    Stopped = "STOPPED", FailedPrecondition, Never;
    /// Some agents could not delete the activity.
    ActivityNotDeleted = "ACTIVITY_NOT_DELETED", FailedPrecondition, Later;
    /// The position is in the log of an earlier generation.
    LogReplaced = "LOG_REPLACED", FailedPrecondition, Never;
    /// The sandbox has no such program.
    ProgramNotFound = "PROGRAM_NOT_FOUND", FailedPrecondition, Never;
    /// The command cannot be started.
    CanNotStart = "CAN_NOT_START", FailedPrecondition, Never;
    /// The sandbox, its agent or the gateway does not support the request.
    NotSupported = "NOT_SUPPORTED", FailedPrecondition, Never;
    /// The sandbox's files could not be copied.
    FilesNotKept = "FILES_NOT_KEPT", FailedPrecondition, Later;
    /// The task does not fit its object, such as a signal to an exited process.
    InvalidOperation = "INVALID_OPERATION", FailedPrecondition, Never;
    /// The sandbox's disk is full.
    NoSpaceInSandbox = "NO_SPACE_IN_SANDBOX", FailedPrecondition, Never;
    /// Nothing listens on the port.
    ConnectionRefused = "CONNECTION_REFUSED", FailedPrecondition, Later;
    /// The change of the membership is not allowed.
    MembershipRefused = "MEMBERSHIP_REFUSED", FailedPrecondition, Never;
    /// The leader cannot reach the joining node.
    PeerUnreachable = "PEER_UNREACHABLE", FailedPrecondition, Later;
    /// Another sandbox holds the volume.
    VolumeInUse = "VOLUME_IN_USE", FailedPrecondition, Later;
    /// Volumes depend on the snapshot.
    SnapshotInUse = "SNAPSHOT_IN_USE", FailedPrecondition, Never;
    /// The control node has no secrets key.
    NoSecretsKey = "NO_SECRETS_KEY", FailedPrecondition, Never;
    /// The cluster has no volume store.
    NoVolumeStore = "NO_VOLUME_STORE", FailedPrecondition, Never;
    /// The checkpoint needs a repair.
    CheckpointDamaged = "CHECKPOINT_DAMAGED", FailedPrecondition, Never;
    /// The agent could not write a checkpoint.
    CheckpointFailed = "CHECKPOINT_FAILED", FailedPrecondition, Later;
    /// The volume was unpinned from the agent that has its latest writes.
    PinBroken = "PIN_BROKEN", FailedPrecondition, Never;
    /// The node cannot read the volume store.
    StoreCheckFailed = "STORE_CHECK_FAILED", FailedPrecondition, Later;
    /// The agent is lost.
    AgentLost = "AGENT_LOST", FailedPrecondition, Later;
    /// The agent was removed.
    AgentRemoved = "AGENT_REMOVED", FailedPrecondition, Never;
    /// This node has no session with the agent.
    AgentNotConnected = "AGENT_NOT_CONNECTED", FailedPrecondition, Elsewhere;
    /// The task that the caller resumes has never started.
    TaskNotStarted = "TASK_NOT_STARTED", FailedPrecondition, Later;
    /// The position of a resumed task is not available.
    InvalidResume = "INVALID_RESUME", FailedPrecondition, Never;
    /// The history no longer has this revision.
    HistoryCompacted = "HISTORY_COMPACTED", OutOfRange, Never;
    /// The revision belongs to another cluster.
    ClusterReplaced = "CLUSTER_REPLACED", OutOfRange, Never;
    /// The cluster has not reached this revision.
    RevisionAhead = "REVISION_AHEAD", OutOfRange, Never;
    /// The operation did not finish in time.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, Later;
    /// The requested bytes lie outside the file.
    RangeInvalid = "RANGE_INVALID", OutOfRange, Never;
    /// A request did not arrive in time.
    UploadTimeout = "UPLOAD_TIMEOUT", DeadlineExceeded, Later;
    /// The sandbox is still starting.
    NotRunningYet = "NOT_RUNNING_YET", DeadlineExceeded, Later;
    /// The sandbox has not reached the phase yet.
    StillWaiting = "STILL_WAITING", DeadlineExceeded, Later;
    /// The node is still writing its snapshot.
    SnapshotNotReady = "SNAPSHOT_NOT_READY", DeadlineExceeded, Later;
    /// The agent is still writing the checkpoint.
    CheckpointPending = "CHECKPOINT_PENDING", DeadlineExceeded, Later;
    /// The agent cannot resume tasks.
    NotResumable = "NOT_RESUMABLE", Unimplemented, Never;
    /// The server has ignored a field of the request.
    UpgradeRequired = "UPGRADE_REQUIRED", Unimplemented, Elsewhere;
    /// The sandbox has no code interpreter.
    NoInterpreter = "NO_INTERPRETER", Unimplemented, Never;
    /// The cluster cannot serve the request at present.
    Unavailable = "UNAVAILABLE", Unavailable, Later;
    /// The node has not reached the revision in time.
    Behind = "BEHIND", Unavailable, Later;
    /// The server is shutting down.
    ShuttingDown = "SHUTTING_DOWN", Unavailable, Later;
    /// The volume store does not respond.
    StoreUnavailable = "STORE_UNAVAILABLE", Unavailable, Later;
    /// The server has reached its limit of transfers.
    TooManyTransfers = "TOO_MANY_TRANSFERS", Unavailable, Later;
    /// The egress rules are recorded, but the agent has not confirmed them.
    EgressNotEnforced = "EGRESS_NOT_ENFORCED", Unavailable, Elsewhere;
    /// The cluster rejects the gateway's own credentials.
    GatewayUnauthenticated = "GATEWAY_UNAUTHENTICATED", Unavailable, Later;
    /// Some output of a command is lost.
    DataLoss = "DATA_LOSS", DataLoss, Never;
    /// The stored blob differs from its digest.
    BlobDamaged = "BLOB_DAMAGED", DataLoss, Never;
    /// An object of a checkpoint is corrupt.
    ObjectDamaged = "OBJECT_DAMAGED", DataLoss, Never;
    /// This node has failed, for example at its disk.
    Fault = "FAULT", Internal, Elsewhere;
    /// The command triggers a bug on any leader.
    Bug = "BUG", Internal, Never;
    /// The gateway has failed.
    Internal = "INTERNAL", Internal, Later;
    /// The application in the sandbox has not responded with valid HTTP.
    BadResponse = "BAD_RESPONSE", Internal, Never;
    /// The reason is missing, or is that of a later release.
    Unknown = "UNKNOWN", Unknown, Never;
}
