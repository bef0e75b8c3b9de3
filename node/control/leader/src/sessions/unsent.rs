//! Which allocations have provably never reached their agent.
//!
//! Only a session of the leader can tell an agent about an allocation. So the proof is that this node has decided the
//! allocation in its current term, and that the agent has had no session here since before it was applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_statemachine::{AgentId, Generation, Phase, Revision, SandboxId, State, Term};

/// Allocations of one agent.
pub(crate) type Allocations = Vec<(SandboxId, Generation)>;

/// The unsent allocations of one term. They are bounded by the slots of the disconnected agents. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Unsent(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The number of running sessions of each agent. An old one may end after its successor has begun.
    sessions: BTreeMap<AgentId, usize>,
    /// No session that has ended has seen a later revision.
    seen: Revision,
    term: Term,
    allocations: BTreeMap<AgentId, Allocations>,
    /// The allocations whose move is proposed, and not known to be decided.
    moving: BTreeMap<AgentId, Allocations>,
}

impl Inner {
    fn enter_term(&mut self, term: Term) {
        if term > self.term {
            self.term = term;
            self.allocations.clear();
            self.moving.clear();
        }
    }
}

impl Unsent {
    /// Call it before a session first reads the state.
    pub fn session_started(&self, agent: &AgentId) {
        let mut inner = self.0.lock();
        *inner.sessions.entry(agent.clone()).or_default() += 1;
        inner.allocations.remove(agent);
    }

    /// Call it after a session has sent its last command. `applied` is this node's revision at that point.
    pub fn session_ended(&self, agent: &AgentId, applied: Revision) {
        let mut inner = self.0.lock();
        inner.seen = inner.seen.max(applied);
        match inner.sessions.get_mut(agent) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                inner.sessions.remove(agent);
            }
        }
    }

    /// Notes an allocation that this node has decided in `term`, and applied at `revision`.
    pub(crate) fn allocated(
        &self,
        term: Term,
        revision: Revision,
        agent: &AgentId,
        id: &SandboxId,
        generation: Generation,
    ) {
        let mut inner = self.0.lock();
        inner.enter_term(term);
        if term == inner.term && revision > inner.seen && !inner.sessions.contains_key(agent) {
            inner.allocations.entry(agent.clone()).or_default().push((id.clone(), generation));
        }
    }

    /// The moves to propose: new ones, and those whose outcome is unknown. Each of their agents gets no command until
    /// [`Self::finish_move`]. `state` must be the newest.
    pub(crate) fn begin_moves(&self, term: Term, state: &State) -> Vec<(AgentId, Allocations)> {
        let mut inner = self.0.lock();
        inner.enter_term(term);
        if term != inner.term {
            return Vec::new();
        }
        let Inner { sessions, allocations, moving, .. } = &mut *inner;
        allocations.retain(|_, of_agent| {
            of_agent.retain(|(id, generation)| is_starting(state, id, *generation));
            !of_agent.is_empty()
        });
        // Without any session, nothing could move.
        if !sessions.is_empty() {
            moving.extend(allocations.clone());
        }
        moving.clone().into_iter().collect()
    }

    /// Call it once this node has applied what the move has decided.
    pub(crate) fn finish_move(&self, agent: &AgentId) {
        self.0.lock().moving.remove(agent);
    }

    /// Whether the state may still show allocations of the agent that are about to be released.
    pub(crate) fn is_moving(&self, term: Term, agent: &AgentId) -> bool {
        let inner = self.0.lock();
        inner.term == term && inner.moving.contains_key(agent)
    }
}

fn is_starting(state: &State, id: &SandboxId, generation: Generation) -> bool {
    state.sandbox(id).is_some_and(|sandbox| {
        sandbox.status.generation == generation && sandbox.status.phase == Phase::Allocated
    })
}

#[cfg(test)]
mod tests {
    use test_lives::world::{World, agent};

    use super::*;

    const TERM: Term = 4;

    /// A registry with a session of another agent.
    fn setup() -> (Unsent, World) {
        let unsent = Unsent::default();
        unsent.session_started(&"other".parse().unwrap());
        (unsent, World::with_agent())
    }

    fn allocate(unsent: &Unsent, world: &mut World, name: &str) -> SandboxId {
        let (id, _) = world.create_strong(name);
        unsent.allocated(TERM, world.state.revision(), &agent(), &id, 1);
        id
    }

    #[test]
    fn only_what_no_session_can_have_seen_is_unsent() {
        let (unsent, mut world) = setup();
        allocate(&unsent, &mut world, "before-a-session");
        unsent.session_started(&agent());
        unsent.session_started(&agent());
        unsent.session_ended(&agent(), world.state.revision());
        allocate(&unsent, &mut world, "during-a-session");
        let (noted_late, _) = world.create_strong("noted-late");
        unsent.session_ended(&agent(), world.state.revision());
        unsent.allocated(TERM, world.state.revision(), &agent(), &noted_late, 1);
        assert_eq!(unsent.begin_moves(TERM, &world.state), []);

        let id = allocate(&unsent, &mut world, "afterwards");
        assert_eq!(unsent.begin_moves(TERM, &world.state), [(agent(), vec![(id, 1)])]);
        assert_eq!(unsent.begin_moves(TERM + 1, &world.state), [], "another leader may have sent it");
    }

    #[test]
    fn an_agent_that_returns_waits_until_the_move_is_decided() {
        let (unsent, mut world) = setup();
        allocate(&unsent, &mut world, "web");
        let moves = unsent.begin_moves(TERM, &world.state);
        unsent.session_started(&agent());
        assert!(unsent.is_moving(TERM, &agent()));
        assert_eq!(unsent.begin_moves(TERM, &world.state), moves, "an undecided move is repeated");
        unsent.finish_move(&agent());
        assert!(!unsent.is_moving(TERM, &agent()));
        assert_eq!(unsent.begin_moves(TERM, &world.state), [], "it may get the create now");
    }
}
