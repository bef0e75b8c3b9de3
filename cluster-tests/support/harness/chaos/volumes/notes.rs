//! What clients and faults report to the volume audit.

use std::time::Duration;

/// An acknowledged checkpoint, snapshot or fork. It must hold everything that was written before the call.
#[derive(Clone, Debug)]
pub struct Promise {
    /// The volume that was checkpointed.
    pub volume_id: String,
    /// When the call began, in hundredths of a second since boot.
    pub began: u64,
    /// The revision of the response.
    pub revision: u64,
    /// Where the data must be.
    pub result: Promised,
}

/// The result of a [`Promise`].
#[derive(Clone, Debug)]
pub enum Promised {
    /// The name of a checkpoint. `None` if the response had none.
    Checkpoint(Option<String>),
    /// The id of a fork's volume.
    Fork(String),
}

/// An agent's data directory was replaced with a snapshot of its disk. Times are in hundredths of a second since boot.
#[derive(Clone, Debug)]
pub struct Rollback {
    /// The name of the agent.
    pub agent: String,
    /// The snapshot has everything that was synced before this time.
    pub saved_at: u64,
    /// When the agent and its sandboxes were gone. Runs that start later use the old directory.
    pub powered_off_at: u64,
    /// The revision of the cluster before the agent restarted.
    pub revision: u64,
}

/// An agent's disk was full. Times are in hundredths of a second since boot.
#[derive(Clone, Debug)]
pub struct FullDisk {
    /// The name of the agent.
    pub agent: String,
    /// When the filling began.
    pub from: u64,
    /// When the disk had space again. `u64::MAX` while it is full.
    pub until: u64,
}

/// An object in the store that a fault has damaged.
#[derive(Clone, Debug)]
pub struct DamagedObject {
    /// Its name in the store.
    pub name: String,
    /// A revision that was current after the damage, if the object is missing or has the wrong size. `None` if only
    /// its content is wrong, which an upload cannot notice.
    pub evident_since: Option<u64>,
}

/// Facts that are not in the history.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// All promises so far.
    pub promises: Vec<Promise>,
    /// Until when a node's wall clock was shifted, since the campaign's start. That can shorten the retention.
    pub clock_shifted_until: Duration,
    /// All rollbacks so far.
    pub rollbacks: Vec<Rollback>,
    /// All full disks of agents so far.
    pub full_disks: Vec<FullDisk>,
    /// All damaged objects so far.
    pub damaged_objects: Vec<DamagedObject>,
}

impl Notes {
    /// The damaged object that an error names, if a fault has damaged it.
    pub fn damage_in(&self, error: &str) -> Option<&DamagedObject> {
        self.damaged_objects.iter().find(|object| error.contains(&object.name))
    }
}
