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

/// Facts that are not in the history.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// All promises so far.
    pub promises: Vec<Promise>,
    /// Until when a node's wall clock was shifted, since the campaign's start. That can shorten the retention.
    pub clock_shifted_until: Duration,
}
