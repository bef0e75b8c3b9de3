//! I9: a watch delivers every matching event once and in order, across reconnects to any replica.

use std::collections::VecDeque;

use sandkeeper_client::v1;

use super::durable::{hash_of, same_but_for_times};
use crate::chaos::violation::{Breach, Invariant};

/// Buffers one watcher's events until they are compared with the history.
#[derive(Debug)]
pub struct Watcher {
    /// For messages.
    name: String,
    /// The watched namespace, or `None` for all.
    namespace: Option<String>,
    /// The first revision not yet received.
    next: u64,
    /// The revision and hash of each event that is received but not yet compared.
    told: VecDeque<(u64, u64)>,
    /// The first revision that was not compared yet.
    compared: u64,
}

impl Watcher {
    /// A watcher that starts at a revision.
    pub fn new(name: String, namespace: Option<String>, from: u64) -> Self {
        Self { name, namespace, next: from, told: VecDeque::new(), compared: from }
    }

    /// The revision to resume from.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The watched namespace.
    pub fn namespace(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Skips the revisions before this one, because they are compacted.
    pub fn skip_to(&mut self, revision: u64) {
        self.next = self.next.max(revision);
        self.compared = self.next;
        self.told.clear();
    }

    /// Records a message.
    ///
    /// # Errors
    /// If it is out of order or repeated.
    pub fn hear(&mut self, message: &v1::WatchEventsResponse) -> Result<(), Breach> {
        for event in &message.events {
            if event.revision < self.next {
                let what = format!(
                    "{} expected revision {}, but {} sent an older one",
                    self.name, self.next, message.node
                );
                return Err(Breach::new(Invariant::Watches, event, what));
            }
            self.told.push_back((event.revision, hash_of(event)));
            self.next = event.revision + 1;
        }
        self.next = self.next.max(message.revision + 1);
        Ok(())
    }

    /// Compares received events with the history as far as both reach, and returns their number. `truth` returns the
    /// hash and namespace of the event at a revision.
    ///
    /// # Errors
    /// If an event is missing or differs.
    pub fn compare(
        &mut self,
        head: u64,
        truth: impl Fn(u64) -> Option<(u64, String)>,
    ) -> Result<u64, Breach> {
        let mut count = 0;
        while self.compared < self.next && self.compared <= head {
            let revision = self.compared;
            self.compared += 1;
            let told = self.told.front().filter(|(told, _)| *told == revision).map(|(_, hash)| *hash);
            if told.is_some() {
                self.told.pop_front();
            }
            let Some((hash, namespace)) = truth(revision) else { continue };
            let expected = self.namespace.as_ref().is_none_or(|mine| *mine == namespace).then_some(hash);
            count += 1;
            if told != expected {
                let what = match (told, expected) {
                    (None, _) => "missed an event",
                    (_, None) => "received an event that its filter excludes",
                    _ => "received a different event",
                };
                let what = format!("{} {what}: revision {revision}", self.name);
                let only_times =
                    told.zip(expected).is_some_and(|(told, expected)| same_but_for_times(told, expected));
                return Err(Breach::of(Invariant::Watches, what).at(revision).only_times(only_times));
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{created, removed};

    fn message(revision: u64, events: Vec<v1::Event>) -> v1::WatchEventsResponse {
        v1::WatchEventsResponse { node: "n0".into(), revision, events, cluster_id: String::new() }
    }

    /// Events 1 to 3. The second is in another namespace.
    fn truth(revision: u64) -> Option<(u64, String)> {
        let event = events().into_iter().find(|event| event.revision == revision)?;
        Some((hash_of(&event), event.namespace))
    }

    fn events() -> Vec<v1::Event> {
        let other = v1::Event { namespace: "other".into(), ..created(2, "y") };
        vec![created(1, "x"), other, removed(3, "x", 0)]
    }

    fn mine() -> Vec<v1::Event> {
        events().into_iter().filter(|event| event.namespace == "ns").collect()
    }

    #[test]
    fn matching_events_in_order_pass() {
        let mut all = Watcher::new("w".into(), None, 1);
        let [first, rest @ ..] = &events()[..] else { unreachable!() };
        assert_eq!(all.hear(&message(1, vec![first.clone()])), Ok(()));
        assert_eq!(all.hear(&message(3, rest.to_vec())), Ok(()));
        assert_eq!(all.compare(2, truth), Ok(2));
        assert_eq!((all.compare(9, truth), all.next()), (Ok(1), 4));
        let mut filtered = Watcher::new("w".into(), Some("ns".into()), 1);
        assert_eq!(filtered.hear(&message(3, mine())), Ok(()));
        assert_eq!(filtered.compare(3, truth), Ok(3));
    }

    #[test]
    fn missing_repeated_and_altered_events_are_found() {
        let mut gap = Watcher::new("w".into(), None, 1);
        gap.hear(&message(3, mine())).unwrap();
        assert_eq!(gap.compare(3, truth).unwrap_err().revision, 2);
        let mut again = Watcher::new("w".into(), None, 1);
        again.hear(&message(3, events())).unwrap();
        assert!(again.hear(&message(3, events())).is_err());
        let mut other = Watcher::new("w".into(), None, 1);
        other.hear(&message(1, vec![created(1, "z")])).unwrap();
        assert!(other.compare(3, truth).is_err());
        let mut lost = Watcher::new("w".into(), Some("ns".into()), 1);
        lost.hear(&message(3, mine()[..1].to_vec())).unwrap();
        assert_eq!(lost.compare(3, truth).unwrap_err().revision, 3, "a bookmark says that there was nothing");
    }
}
