//! Marks count how often this process has taken a rare path, so that the simulator can show what its faults have reached.
//!
//! A mark costs one relaxed addition, so every build has them. No product code reads a count.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! marks {
    ($($variant:ident $name:literal)*) => {
        /// A rare path.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Mark {
            $(#[doc = $name] $variant,)*
        }

        impl Mark {
            /// All marks.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The name in reports.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }
        }
    };
}

marks! {
    // Disks of control nodes
    UnsyncedWritesLost "unsynced writes lost"
    LogWriteFailed "log write failed"
    NodeMustStop "node stopped by a fault"
    LeaderDiskStalled "leader's disk stalled"
    SnapshotPostponed "snapshot postponed for space"
    HistoryPostponed "history fetch postponed for space"
    // Consensus
    LeaderElected "leader elected"
    LeaderWithoutQuorum "leader without a quorum"
    WorkingCopyDiscarded "working copy discarded"
    SnapshotReceived "snapshot received"
    SnapshotLoaded "snapshot loaded"
    HistoryFetched "history fetched"
    ClockSkewNoticed "clock skew noticed"
    LearnerPromoted "learner promoted"
    NonVoterJoined "non-voter joined"
    MemberFoundElsewhere "member found at a new address"
    MemberAddressRecorded "member's new address recorded"
    // Agents
    InventoryUnchanged "inventory proven unchanged"
    InventoryDigestDiffered "inventory's digest differed"
    AgentWentFirst "agent went first for a waiting create"
    ReportsWaitedForTurn "reports waited for their turn"
    CommandRefused "command refused by an agent"
    SandboxRescheduled "sandbox rescheduled"
    RecoveryPaused "recovery paused"
    ExpiryEnforced "expiry enforced by a shim"
    LeaseEnforced "lease enforced by a shim"
    JobOutlivedAgent "job outlived its agent"
    // Volumes
    VolumeStepFailed "volume step failed"
    VolumeReportRejected "volume report rejected"
    StaleCopyFound "stale copy found"
    DownloadResumed "download resumed"
    DamagedParentUploaded "damaged parent uploaded again"
    DamageFound "damaged checkpoint found"
    CheckpointRepaired "checkpoint repaired by an agent"
    GarbageDeleted "garbage deleted"
    ManifestLost "collection met a lost manifest"
    DrainWaitedForStore "drain waited for the store"
}

static COUNTS: [AtomicU64; Mark::ALL.len()] = [const { AtomicU64::new(0) }; Mark::ALL.len()];

/// Counts one pass along a rare path.
pub fn mark(path: Mark) {
    COUNTS[path as usize].fetch_add(1, Ordering::Relaxed);
}

impl Mark {
    /// How often this process has taken the path.
    pub fn count(self) -> u64 {
        COUNTS[self as usize].load(Ordering::Relaxed)
    }
}
