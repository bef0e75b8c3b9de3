//! Invariants and their violations.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

/// A property that must always hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Invariant {
    /// I1: no acknowledged event is lost, and the history is the same on every replica.
    Durable,
    /// I2: no sandbox generation is on two agents, and no two runs of a sandbox overlap.
    SingleLife,
    /// I3: allocated is the sum of the unreleased allocations, on every replica, and never over capacity. No device has
    /// two holders.
    Capacity,
    /// I4: equal digests at equal revisions.
    Digests,
    /// I5: what agents run converges to the state.
    Convergence,
    /// I6: the same request id gives the same sandbox.
    RequestIds,
    /// I7: reads are linearizable.
    Linearizable,
    /// I8: the cluster works again within 5 s after a fault.
    Progress,
    /// I9: watches are ordered and have no gaps, across reconnects.
    Watches,
    /// I10: a volume never has two writers.
    OneWriter,
    /// I11: no recorded checkpoint is lost, and no synced data unless a pin is broken.
    VolumeData,
    /// I12: every restored image has a consistent file system.
    Images,
    /// I13: no mount, loop device or frozen file system is left.
    Leftovers,
    /// I14: a warm instance has at most one owner, and never returns to the pool.
    OneOwner,
    /// I15: a volume's files are those of its newest checkpoint, or newer.
    NewestCheckpoint,
    /// I16: damage in the store is reported, is repaired while an agent has the data, and spreads to no new checkpoint.
    StoreDamage,
    /// I17: every acknowledged image reads back whole, until it is replaced or deleted.
    ClusterImages,
    /// I18: usage equals a fold of the history, on every replica and after a restore.
    Usage,
    /// I19: a command runs exactly once, loses and repeats no byte, and does not fail while its sandbox lives.
    Commands,
    /// I20: time is right, a TTL ends on time, work avoids a dead agent, and a leader with a low disk hands over.
    Timely,
}

impl Invariant {
    /// All invariants.
    pub const ALL: [Self; 20] = [
        Self::Durable,
        Self::SingleLife,
        Self::Capacity,
        Self::Digests,
        Self::Convergence,
        Self::RequestIds,
        Self::Linearizable,
        Self::Progress,
        Self::Watches,
        Self::OneWriter,
        Self::VolumeData,
        Self::Images,
        Self::Leftovers,
        Self::OneOwner,
        Self::NewestCheckpoint,
        Self::StoreDamage,
        Self::ClusterImages,
        Self::Usage,
        Self::Commands,
        Self::Timely,
    ];

    /// Whether only a campaign with volumes checks it.
    pub fn needs_volumes(self) -> bool {
        matches!(
            self,
            Self::OneWriter
                | Self::VolumeData
                | Self::Images
                | Self::Leftovers
                | Self::NewestCheckpoint
                | Self::StoreDamage
                | Self::ClusterImages
        )
    }

    /// I1 to I20.
    pub fn number(self) -> &'static str {
        self.title().split_once(' ').map_or("", |(number, _)| number)
    }

    /// A short description.
    pub fn title(self) -> &'static str {
        match self {
            Self::Durable => "I1 nothing acknowledged is lost",
            Self::SingleLife => "I2 no overlapping generations",
            Self::Capacity => "I3 capacity is the sum of allocations",
            Self::Digests => "I4 equal digests",
            Self::Convergence => "I5 agents converge",
            Self::RequestIds => "I6 same request, same sandbox",
            Self::Linearizable => "I7 linearizable reads",
            Self::Progress => "I8 progress after faults",
            Self::Watches => "I9 watches without gaps",
            Self::OneWriter => "I10 one writer per volume",
            Self::VolumeData => "I11 no volume data is lost",
            Self::Images => "I12 images pass e2fsck",
            Self::Leftovers => "I13 no mounts are left",
            Self::OneOwner => "I14 one owner per warm instance",
            Self::NewestCheckpoint => "I15 no volume goes back in time",
            Self::StoreDamage => "I16 store damage is handled",
            Self::ClusterImages => "I17 cluster images read back whole",
            Self::Usage => "I18 usage equals the history",
            Self::Commands => "I19 commands run once and whole",
            Self::Timely => "I20 work and time keep their bounds",
        }
    }
}

impl FromStr for Invariant {
    type Err = String;

    fn from_str(number: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|invariant| invariant.number() == number);
        found.ok_or_else(|| format!("unknown invariant `{number}`; use I1 to I20"))
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.title())
    }
}

/// The subject and the result of a check that may be repeated. The subject tells it from other checks.
pub type Check = (String, Result<(), Breach>);

/// An invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    /// The invariant.
    pub invariant: Invariant,
    /// What was seen.
    pub what: String,
    /// The approximate revision, or 0.
    pub revision: u64,
    /// The affected sandbox or volume, or empty.
    pub sandbox_id: String,
    /// Whether only times differ, which a correction of the cluster's time would explain.
    pub is_only_times: bool,
}

impl Breach {
    /// A breach by an impossible event.
    pub fn new(invariant: Invariant, event: &v1::Event, what: impl fmt::Display) -> Self {
        let (revision, kind) = (event.revision, event.r#type().as_str_name());
        let subject = event.volume.as_ref().map_or(&event.sandbox_id, |volume| &volume.volume_id);
        let what = format!("event {revision}, {kind} of {subject}: {what}");
        Self { invariant, what, revision, sandbox_id: subject.clone(), is_only_times: false }
    }

    /// A breach without an event.
    pub fn of(invariant: Invariant, what: impl Into<String>) -> Self {
        Self { invariant, what: what.into(), revision: 0, sandbox_id: String::new(), is_only_times: false }
    }

    /// Sets the revision.
    pub fn at(self, revision: u64) -> Self {
        Self { revision, ..self }
    }

    /// Sets whether only times differ.
    pub fn only_times(self, is_only_times: bool) -> Self {
        Self { is_only_times, ..self }
    }

    /// Sets the sandbox or volume.
    pub fn about(self, sandbox_id: &str) -> Self {
        Self { sandbox_id: sandbox_id.to_owned(), ..self }
    }
}

/// A breach, and when it was noticed.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// What was seen.
    pub what: String,
    /// The approximate revision, or 0.
    pub revision: u64,
    /// The affected sandbox or volume, or empty.
    pub sandbox_id: String,
    /// When it was noticed, since the campaign's start.
    pub seconds: f64,
}

impl Violation {
    /// A breach that was noticed at this time.
    pub fn new(breach: Breach, at: Duration) -> Self {
        let Breach { invariant, what, revision, sandbox_id, is_only_times: _ } = breach;
        Self { invariant, what, revision, sandbox_id, seconds: at.as_secs_f64() }
    }
}
