//! Decides when the working copy is replaced by the applied state.
//!
//! The decider and the state machine apply each event separately, so the leader holds every changed record twice. Once all
//! entries are applied, the two are equal, and a clone of the applied state shares all its records again.

use sandkeeper_statemachine::{Revision, State};

/// A renewal waits for the entries in flight. Fewer events than these free too little to be worth that.
pub(super) const FEWEST_EVENTS: u64 = 32_768;

/// Whether a working copy that was last shared at this revision should be renewed. The first changes after a renewal copy
/// most nodes of the shared trees, so the interval grows with the number of records.
pub(super) fn is_due(working: &State, shared_at: Revision) -> bool {
    let records = (working.sandbox_count() + working.request_count()) as u64;
    working.revision() - shared_at >= FEWEST_EVENTS.max(records / 2)
}
