//! Failpoints that enable known bugs, one at a time, to check that the fault injection campaigns find them.
//!
//! Product code calls [`planted`] at the site of each bug. Without the feature `planted` it is a constant `false`, and
//! the compiler removes the site. With the feature, the binary reads [`VARIABLE`] and passes the bug to `plant`.
//!
//! Product code also calls [`mark`] on rare paths, which the simulator counts.

#[cfg(all(feature = "planted", not(debug_assertions)))]
compile_error!("failpoints are not allowed in a release build; use the profile `planted` or `dev`");

mod marks;

pub use marks::{Mark, mark};

/// The environment variable that names the bug to enable.
pub const VARIABLE: &str = "SANDKEEPER_PLANTED_BUG";

macro_rules! bugs {
    ($($variant:ident $name:literal $what:literal)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $(#[doc = $what] $variant,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The name that selects this bug.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// A one-sentence description.
            pub const fn what(self) -> &'static str {
                match self { $(Self::$variant => $what),* }
            }
        }
    };
}

bugs! {
    NoFence "no-fence" "An agent accepts commands from any term, session and incarnation."
    RequestIdsNotReplicated "request-ids-not-replicated" "Only the leader that executed a request remembers its ID."
    AckBeforeFlush "ack-before-flush" "The log acknowledges an entry as soon as it is queued for writing."
    RejectionBeforeCommit "rejection-before-commit" "A command without events is answered before the state it depends on has committed."
    LeaseFromReceiving "lease-from-receiving" "A lease starts when the acknowledgement arrives, not when the heartbeat was sent."
    OldInventoryAsProof "old-inventory-as-proof" "An inventory from before the last command counts as proof that a sandbox is absent."
    ReadWithoutReadIndex "read-without-read-index" "A linearizable read returns local state without a read index."
    CapacityAtTerminating "capacity-at-terminating" "Capacity is released when termination starts, not when the sandbox is gone."
    GenerationNotChecked "generation-not-checked" "A report about any generation, from any agent, is applied to the current generation."
    BaseRevisionIgnored "base-revision-ignored" "A leader decides before it has applied its log, and apply does not compare revisions."
    SyncTakenOut "sync-taken-out" "The log is written without fdatasync."
    SnapshotWithoutRequests "snapshot-without-requests" "Loading a snapshot drops the remembered requests."
    NameFreedTooLate "name-freed-too-late" "A name stays taken until its sandbox is gone."
    NameFreedTooEarly "name-freed-too-early" "A name is released while its sandbox is FAILED or LOST."
    ApplierOnFollower "applier-on-follower" "Followers also send commands to agents."
    WatchSkipsAtCompaction "watch-skips-at-compaction" "A watch from a compacted revision silently continues from the oldest retained one."
    WatchMissesFirst "watch-misses-first" "A resumed watch misses its first event."
    MinRevisionIgnored "min-revision-ignored" "A local read does not wait for the client's minimum revision."
    RecoveryWithoutLease "recovery-without-lease" "A lost agent's sandboxes are restarted elsewhere before their leases expire."
    ReleasedTwice "released-twice" "The allocation of a failed sandbox is released twice."
    AgentFromZero "agent-from-zero" "A restarted agent ignores the sandboxes that its runtime is running."
    CheckpointWithoutFreeze "checkpoint-without-freeze" "A checkpoint copies a mounted volume without freezing its file system."
    UnpinnedBeforeUpload "unpinned-before-upload" "A volume is unpinned when its sandbox is gone, before its final checkpoint is recorded."
    CollectSharedPacks "collect-shared-packs" "Garbage collection keeps only the packs that a referenced checkpoint wrote itself."
    AttachNotExclusive "attach-not-exclusive" "A volume that is attached to one sandbox can be attached to another."
    StaleCopyTrusted "stale-copy-trusted" "An agent uses its copy of a pinned volume, whatever checkpoint it descends from."
    StoreNotChecked "store-not-checked" "Checkpoints and evictions rely on objects in the store without checking them."
    TaskStartedTwice "task-started-twice" "A resume reports that its task has not started, so the client starts it again."
    TaskByteLost "task-byte-lost" "The first output after a resume lacks a byte."
    PlacedOnDeadAgent "placed-on-dead-agent" "Placement ignores whether an agent is connected, and nothing moves its work."
    TimeNotCorrected "time-not-corrected" "The leader only slews cluster time, however wrong it is."
}

impl std::str::FromStr for Bug {
    type Err = UnknownBug;

    fn from_str(name: &str) -> Result<Self, UnknownBug> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name).ok_or_else(|| UnknownBug(name.to_owned()))
    }
}

/// The error for a name that selects no bug.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownBug(String);

impl std::fmt::Display for UnknownBug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "unknown bug {:?}; use one of:", self.0)?;
        Bug::ALL.iter().try_for_each(|bug| write!(f, "\n  {}: {}", bug.name(), bug.what()))
    }
}

impl std::error::Error for UnknownBug {}

/// Whether `bug` is enabled. Always `false`, because this build lacks the feature `planted`.
#[cfg(not(feature = "planted"))]
#[inline]
pub const fn planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "planted")]
static PLANTED: std::sync::OnceLock<Bug> = std::sync::OnceLock::new();

/// Whether `bug` is enabled in this process.
#[cfg(feature = "planted")]
#[inline]
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(&bug)
}

/// Enables `bug` for the rest of this process, and returns the enabled bug. Only the first call has an effect.
#[cfg(feature = "planted")]
pub fn plant(bug: Bug) -> Bug {
    *PLANTED.get_or_init(|| bug)
}
