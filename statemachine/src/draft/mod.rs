//! A draft: an entry under construction, and the working copy of the state that it is decided on.

mod catalog;
mod consequences;
mod jobs;
mod layers;
mod owners;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::access::Principal;
use crate::access::actor::Actor;
use crate::encoding::encode_into;
use crate::entry::{Entry, FIXED_BYTES, MAX_ENTRY_BYTES};
use crate::event::{Event, EventKind, Header, RequestRef, Subject};
use crate::limits::{MAX_DECISION_BYTES, MAX_REASON_BYTES, bounded};
use crate::placement::{Constraints, Shortage, shortage_under};
use crate::spec::shared_spec::Shape;
use crate::state::digest::link;
use crate::state::{Sandbox, State};
use crate::status::cause::{Reason, StatusCause};
use crate::values::ids::{AgentId, Generation, Revision, Term, Timestamp};
use crate::values::owner::{Owner, Reach};
use crate::version::{CAUSES_SINCE, CLUSTER_VERSION};

/// An entry under construction. Each event is applied to the working copy as soon as it is decided, so that the next
/// command sees its effect.
#[derive(Clone, Debug)]
pub struct Draft {
    state: State,
    /// The revision that the entry follows.
    base: Revision,
    time: Timestamp,
    events: Vec<Event>,
    /// The encoded entry: space for its fixed part, and then the events.
    body: Vec<u8>,
    shortages: ShortageCache,
    /// The principal of the command that is being decided.
    pub(crate) principal: Option<Arc<Principal>>,
    /// Who owns what that command creates. None before the cluster records owners.
    pub(crate) owner: Option<Owner>,
    /// Whose resources that command may use.
    pub(crate) reach: Reach,
}

/// Caches the shapes that fit on no agent, until the state changes. In a large, full fleet, one scan costs as much as
/// many decisions, and rejected callers retry.
#[derive(Clone, Debug, Default)]
struct ShortageCache {
    /// The revision of the state that it describes.
    at: Revision,
    shapes: BTreeMap<Shape, Shortage>,
}

/// The origin of one command's events.
#[derive(Clone, Debug)]
pub(crate) struct Cause {
    pub actor: Actor,
    pub request: Option<RequestRef>,
}

impl Cause {
    /// The cause of events that the control plane adds as a consequence of a command.
    pub(crate) fn leader() -> Self {
        Self { actor: Actor::Leader, request: None }
    }

    /// A copy for further events. They name the request, but do not record it for retries.
    pub(crate) fn consequence(&self) -> Self {
        let request =
            self.request.as_ref().map(|request| RequestRef { id: request.id.clone(), memory: None });
        Self { actor: self.actor.clone(), request }
    }

    /// Builds the next event with this cause. Only a request's first event records the request.
    pub(crate) fn next_event(
        &mut self,
        subject: Subject,
        previous: Revision,
        kind: EventKind,
        reason: String,
    ) -> Event {
        let request = self
            .request
            .as_mut()
            .map(|request| RequestRef { id: request.id.clone(), memory: request.memory.take() });
        let actor = self.actor.clone();
        let reason = bounded(reason, MAX_REASON_BYTES);
        Event { header: Header { actor, reason, cause: None, request, subject, previous }, kind }
    }
}

impl Draft {
    /// Begins an entry on a state, at the leader's time. `time = max(now, time of the last event + 1 ns)`.
    pub fn new(state: State, now: Timestamp) -> Self {
        let time = now.max(state.last_time().plus(1));
        let base = state.revision();
        // The working copy needs no digest.
        let state = state.without_digest();
        Self {
            state,
            base,
            time,
            events: Vec::new(),
            body: vec![0; FIXED_BYTES],
            shortages: ShortageCache::default(),
            principal: None,
            owner: None,
            reach: Reach::default(),
        }
    }

    /// The working copy: the state as it is after all events so far.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The time that the next event will have.
    pub fn next_time(&self) -> Timestamp {
        self.time.plus(self.events.len() as i64)
    }

    /// Whether the draft has no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// How many events there are.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// The bytes of the entry so far.
    pub fn encoded_bytes(&self) -> usize {
        self.body.len()
    }

    /// Whether one more command might not fit into the entry: seal it, and decide the next command in a new draft.
    pub fn is_full(&self) -> bool {
        self.encoded_bytes() > MAX_ENTRY_BYTES - MAX_DECISION_BYTES
    }

    /// Runs `work`, and rolls the draft back if it fails.
    pub(crate) fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        let state = self.state.clone();
        let events = self.events.len();
        let bytes = self.body.len();
        work(self).inspect_err(|_| {
            self.state = state;
            self.events.truncate(events);
            self.body.truncate(bytes);
            // The cache may describe the state that was rolled back.
            self.shortages = ShortageCache::default();
        })
    }

    /// Runs `work` for its result, and always rolls the draft back.
    pub(crate) fn dry_run<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let Err(result) = self.attempt(|draft| Err::<!, T>(work(draft)));
        result
    }

    /// Like [`Self::attempt`], for work that only creates sandboxes. A rollback removes them one by one. A clone of the state
    /// would cost more even on success, because shared nodes are copied on write.
    pub(crate) fn attempt_creates<T, E>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let revision = self.state.revision;
        let last_time = self.state.last_time;
        let meters = self.state.meters.clone();
        let timeline = self.state.timeline.clone();
        let events = self.events.len();
        let bytes = self.body.len();
        work(self).inspect_err(|_| {
            for event in self.events.drain(events..).rev() {
                match (event.kind, event.header.subject.sandbox) {
                    (EventKind::SandboxCreated(_), Some((id, _))) => {
                        self.state.remove_sandbox(&id);
                    }
                    (EventKind::SandboxAllocated { .. }, _) => {}
                    _ => unreachable!("a create produces no other events"),
                }
            }
            self.state.revision = revision;
            self.state.last_time = last_time;
            self.state.meters = meters;
            self.state.timeline = timeline;
            self.body.truncate(bytes);
            self.shortages = ShortageCache::default();
        })
    }

    /// The cached shortage of a shape that is known to fit nowhere.
    pub(crate) fn known_shortage(&self, shape: &Shape) -> Option<Shortage> {
        let is_current = self.shortages.at == self.state.revision();
        self.shortages.shapes.get(shape).filter(|_| is_current).cloned()
    }

    /// Computes and caches the shortage of a shape that fits nowhere.
    pub(crate) fn find_shortage(&mut self, shape: &Shape, constraints: Constraints<'_>) -> Shortage {
        let now = self.state.revision();
        let shortage = shortage_under(&self.state, shape, constraints);
        if self.shortages.at != now {
            self.shortages = ShortageCache { at: now, shapes: BTreeMap::new() };
        }
        self.shortages.shapes.insert(shape.clone(), shortage.clone());
        shortage
    }

    /// The events so far.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Finishes the entry. Also returns the state that every replica will have after applying it, without a digest.
    pub fn seal(self, term: Term) -> (Entry, State) {
        let version = self.state.cluster_version();
        let entry = Entry::from_body(version, self.base, term, self.time, self.events, self.body);
        let mut state = self.state;
        state.history = link(state.history, &entry);
        (entry, state)
    }

    pub(crate) fn push_sandbox(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        kind: EventKind,
        reason: impl Into<Reason>,
    ) {
        let agent = sandbox.status.agent.clone();
        self.push_about(cause, sandbox, agent, kind, reason);
    }

    /// Adds an event that releases `generation`. Its subject is the agent that held that generation, which may differ
    /// from the agent of the current one.
    pub(crate) fn push_release(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        generation: Generation,
        kind: EventKind,
        reason: impl Into<String>,
    ) {
        let holder = sandbox.holder_of(generation).cloned();
        self.push_about(cause, sandbox, holder, kind, reason);
    }

    pub(crate) fn push_about(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        agent: Option<AgentId>,
        kind: EventKind,
        reason: impl Into<Reason>,
    ) {
        let subject = Subject::of_sandbox(&sandbox.id, &sandbox.spec.name, agent);
        // The record may be older than the last event of this draft about it.
        let previous = self.state.sandbox(&sandbox.id).map_or(0, |now| now.status.revision);
        let reason = reason.into();
        let mut event = cause.next_event(subject, previous, kind, reason.text);
        if reason.cause != StatusCause::default() && self.state.cluster_version() >= CAUSES_SINCE {
            event.header.cause = Some(reason.cause);
        }
        self.push_all([event]);
        self.push_consequences(cause, sandbox);
    }

    pub(crate) fn push_agent(
        &mut self,
        cause: &mut Cause,
        agent: &AgentId,
        kind: EventKind,
        reason: impl Into<Reason>,
    ) {
        let previous = self.state.agent(agent).map_or(0, |agent| agent.revision);
        let reason = reason.into();
        let mut event = cause.next_event(Subject::of_agent(agent), previous, kind, reason.text);
        event.header.cause = Some(reason.cause).filter(|cause| *cause != StatusCause::default());
        self.push_all([event]);
    }

    pub(crate) fn push(
        &mut self,
        cause: &mut Cause,
        subject: Subject,
        previous: Revision,
        kind: EventKind,
        reason: String,
    ) {
        self.push_all([cause.next_event(subject, previous, kind, reason)]);
    }

    /// Adds events, and applies them to the working copy.
    pub(crate) fn push_all(&mut self, events: impl IntoIterator<Item = Event>) {
        let first = self.events.len();
        let time = self.next_time();
        self.events.extend(events);
        self.record_owners(first);
        self.state.apply_events(&self.events[first..], time);
        for event in &self.events[first..] {
            // An older member could not read it, and would stop.
            let version = self.state.cluster_version();
            assert!(
                version >= CLUSTER_VERSION || event.min_cluster_version() <= version,
                "an event needs a newer cluster version than {version}"
            );
            encode_into(event, &mut self.body);
        }
    }
}
