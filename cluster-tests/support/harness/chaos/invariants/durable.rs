//! I1: no acknowledged event is lost, and the history is the same on every replica.
//!
//! Every replica's history is read continuously. The first report of an event fixes it permanently for all replicas. An
//! acknowledged event must be at the revision that its response named.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use prost::Message;
use sandkeeper_client::v1;
use sandkeeper_proto::times::layout_of;

use crate::chaos::fold::Fold;
use crate::chaos::record::{Action, Operation, Outcome};
use crate::chaos::versions::At;
use crate::chaos::violation::{Breach, Invariant};

/// The history that all replicas must report.
#[derive(Debug, Default)]
pub struct Durable {
    /// The hash of each event, from revision 1.
    hashes: Vec<u64>,
}

/// The result of receiving an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// No replica has reported it before.
    New,
    /// It matches earlier reports.
    Known,
    /// Its predecessors are not known yet.
    Early,
}

/// The bits of a hash that depend on the event's times.
const TIME_BITS: u32 = 24;

/// Hashes an event's bytes. Fields and maps have a fixed order.
pub fn hash_of(event: &v1::Event) -> u64 {
    let hash = |bytes: &[u8]| BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes);
    let bytes = v1::WatchEventsResponse { events: vec![event.clone()], ..Default::default() }.encode_to_vec();
    let layout = layout_of("/sandkeeper.v1.EventService/WatchEvents").expect("events have times");
    let timeless = layout.rewrite(&bytes, &|_| 1).expect("it was just encoded");
    hash(&timeless) << TIME_BITS | hash(&bytes) >> (u64::BITS - TIME_BITS)
}

/// Whether the events with these hashes differ at most in their times.
pub fn same_but_for_times(one: u64, other: u64) -> bool {
    one >> TIME_BITS == other >> TIME_BITS
}

impl Durable {
    /// Records an event from a replica.
    ///
    /// # Errors
    /// If a different event is known at its revision.
    pub fn hear(&mut self, node: usize, event: &v1::Event) -> Result<Heard, Breach> {
        let known = self.hashes.len() as u64;
        let hash = hash_of(event);
        if event.revision == known + 1 {
            self.hashes.push(hash);
            return Ok(Heard::New);
        }
        match self.hash(event.revision) {
            None => Ok(Heard::Early),
            Some(known) if known == hash => Ok(Heard::Known),
            Some(known) => {
                let what = format!("n{node} returned an event that differs from an earlier read: {event:?}");
                Err(Breach::new(Invariant::Durable, event, what).only_times(same_but_for_times(known, hash)))
            }
        }
    }

    /// The hash of the event at a revision, if known.
    pub fn hash(&self, revision: u64) -> Option<u64> {
        self.hashes.get(usize::try_from(revision.checked_sub(1)?).ok()?).copied()
    }
}

/// Checks that an acknowledged operation is in the history, which must have reached the response's revision.
///
/// # Errors
/// If it is not.
pub fn acknowledged(fold: &Fold, operation: &Operation) -> Result<(), Breach> {
    if let Some(at) = operation.outcome.revision().filter(|at| *at > fold.head()) {
        let what =
            format!("revision {at} was acknowledged, and the history ends at {}: {operation}", fold.head());
        return Err(Breach::of(Invariant::Durable, what).at(at));
    }
    match &operation.outcome {
        Outcome::Created { sandbox, revision, .. } => is_made(fold, operation, sandbox, *revision),
        Outcome::CreatedAll { sandboxes, revision, .. } => match sandboxes.first() {
            Some(first) => is_made(fold, operation, first, *revision),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

fn is_made(fold: &Fold, operation: &Operation, sandbox: &v1::Sandbox, revision: u64) -> Result<(), Breach> {
    let id = &sandbox.sandbox_id;
    let lost = |what: String| Err(Breach::of(Invariant::Durable, what).at(revision).about(id));
    match fold.sandbox(id, revision) {
        At::Value(Some(record)) if record.seen.revision == revision => {
            let asked = match &operation.action {
                Action::Create { namespace, name, .. } => Some((namespace, name)),
                _ => None,
            };
            let other = asked.filter(|asked| *asked != (&record.seen.namespace, &record.seen.name));
            match other {
                Some(asked) => {
                    lost(format!("{asked:?} was requested, but {:?} was created: {operation}", record.seen))
                }
                None => Ok(()),
            }
        }
        At::Forgotten => Ok(()),
        found => lost(format!("event {revision} is {found:?}, not a create: {operation}")),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_client::v1::EventType;

    use super::*;
    use crate::chaos::invariants::testing::{allocated, created, event, fold, operation};

    fn create(id: &str, revision: u64) -> Operation {
        let (namespace, name) = ("ns".to_owned(), format!("name-of-{id}"));
        let sandbox = Box::new(v1::Sandbox { sandbox_id: id.to_owned(), ..v1::Sandbox::default() });
        let action = Action::Create { namespace, name, request_id: "c-x".into() };
        operation(action, 0, Outcome::Created { sandbox, revision, at: revision + 1 })
    }

    #[test]
    fn replicas_must_report_the_same_events() {
        let mut durable = Durable::default();
        assert_eq!(durable.hear(0, &created(1, "x")), Ok(Heard::New));
        assert_eq!(durable.hear(1, &created(1, "x")), Ok(Heard::Known));
        assert_eq!(durable.hear(1, &allocated(3, "x", 1)), Ok(Heard::Early));
        assert_eq!(durable.hear(2, &allocated(2, "x", 1)), Ok(Heard::New));
        let breach = durable.hear(0, &event(2, EventType::SandboxTerminating, "x")).unwrap_err();
        assert_eq!((breach.invariant, breach.revision), (Invariant::Durable, 2));
    }

    #[test]
    fn acknowledged_operations_must_be_in_the_history() {
        let fold = fold(&[created(1, "x"), allocated(2, "x", 1)]);
        assert_eq!(acknowledged(&fold, &create("x", 1)), Ok(()));
        assert!(acknowledged(&fold, &create("y", 1)).is_err(), "another sandbox");
        assert!(acknowledged(&fold, &create("x", 2)).is_err(), "made by another event, and beyond the end");
    }
}
