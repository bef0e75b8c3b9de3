//! Lets a watcher sleep through the events about other subjects, so that an event costs nothing for most watchers.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::{AgentId, Event, Label, Revision, SandboxId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::feed::AppliedEntry;
use super::index::namespace_of_kind;

/// Something that events are about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    Sandbox(SandboxId),
    /// The sandboxes with this name, in any namespace.
    Name(Label),
    Namespace(Label),
    Agent(AgentId),
}

/// The namespace that an event is about.
pub fn namespace_of(event: &Event) -> Option<&Label> {
    let subject = &event.header.subject;
    let named =
        subject.sandbox.as_ref().map(|(_, name)| &name.namespace).or_else(|| namespace_of_kind(event));
    named.or_else(|| subject.volume.as_ref().map(|volume| volume.namespace()))
}

fn topics_of(event: &Event) -> impl Iterator<Item = Topic> {
    let sandbox = event.header.subject.sandbox.iter();
    let of_sandbox =
        sandbox.flat_map(|(id, name)| [Topic::Sandbox(id.clone()), Topic::Name(name.name.clone())]);
    let of_agent = event.header.subject.agent.clone().map(Topic::Agent);
    of_sandbox.chain(namespace_of(event).cloned().map(Topic::Namespace)).chain(of_agent)
}

/// The topics that watchers wait for: at most one each. Cheap to clone.
#[derive(Clone, Default)]
pub struct Topics(Arc<Mutex<Awaited>>);

#[derive(Default)]
struct Awaited {
    /// The revision of the last announced entry.
    revision: Revision,
    /// Each gets the revision before the first entry that may concern it, and is removed.
    topics: HashMap<Topic, watch::Sender<Option<Revision>>>,
}

/// Removes a topic with its last watcher.
struct Cleanup<'a> {
    awaited: &'a Mutex<Awaited>,
    topic: &'a Topic,
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        let topics = &mut self.awaited.lock().topics;
        if topics.get(self.topic).is_some_and(watch::Sender::is_closed) {
            topics.remove(self.topic);
        }
    }
}

impl Topics {
    /// Wakes the watchers that a published entry concerns, or all if entries were skipped before it.
    pub fn announce(&self, applied: &AppliedEntry) {
        let Awaited { revision, topics } = &mut *self.0.lock();
        let before = std::mem::replace(revision, applied.last_revision());
        let wake = |sender: watch::Sender<_>| {
            sender.send_replace(Some(before));
        };
        if applied.first_revision != before + 1 {
            std::mem::take(topics).into_values().for_each(wake);
        } else if !topics.is_empty() {
            applied
                .entry
                .events
                .iter()
                .flat_map(topics_of)
                .filter_map(|topic| topics.remove(&topic))
                .for_each(wake);
        }
    }

    /// Wakes all watchers, because entries were published that will not be announced.
    pub fn wake_all(&self) {
        let Awaited { revision, topics } = &mut *self.0.lock();
        for (_, sender) in topics.drain() {
            sender.send_replace(Some(*revision));
        }
    }

    /// Waits until an event after `seen` may concern the topic, or until `deadline`. Returns a revision, at least `seen`,
    /// up to which none does.
    pub async fn skip_others(&self, topic: &Topic, seen: Revision, deadline: Instant) -> Revision {
        let _cleanup = Cleanup { awaited: &self.0, topic };
        let mut woken = {
            let mut awaited = self.0.lock();
            if awaited.revision > seen {
                return seen;
            }
            awaited.topics.entry(topic.clone()).or_default().subscribe()
        };
        let _ = timeout_at(deadline, woken.changed()).await;
        // The lock keeps an entry from being announced between these two reads.
        let awaited = self.0.lock();
        seen.max(woken.borrow().unwrap_or(awaited.revision))
    }
}
