//! A single-node test cluster: a state, a manual clock and sequential ids.

use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

use crate::*;

pub const SECOND: i64 = 1_000_000_000;
pub const START: Timestamp = Timestamp(1_000 * SECOND);
pub const TERM: Term = 3;

/// A decision context with sequential ids and the images that the test sets.
#[derive(Clone, Debug, Default)]
pub struct Around {
    pub drawn: u128,
    pub images: BTreeMap<String, Vec<AgentId>>,
    pub unknown: UnknownByAgent,
    pub progress: BTreeMap<SandboxId, String>,
    pub strategy: Placement,
    pub store: StoreStatus,
    pub store_access: BTreeMap<AgentId, StoreStatus>,
    pub reservations: Reservations,
    pub disconnected: BTreeSet<AgentId>,
    pub busy: BTreeSet<AgentId>,
}

impl DecisionContext for Around {
    fn new_uuid(&mut self) -> Uuid {
        self.drawn += 1;
        Uuid::from_u128(0xd00d << 112 | self.drawn)
    }

    fn agents_with_image(&self, image: &str) -> Option<&[AgentId]> {
        self.images.get(image).map(Vec::as_slice)
    }

    fn unknown(&self) -> UnknownByAgent {
        self.unknown.clone()
    }

    fn strategy(&self) -> Placement {
        self.strategy
    }

    fn is_connected(&self, agent: &AgentId) -> bool {
        !self.disconnected.contains(agent)
    }

    fn is_busy(&self, agent: &AgentId) -> bool {
        self.busy.contains(agent)
    }

    fn progress_of(&self, sandbox: &SandboxId) -> Option<String> {
        self.progress.get(sandbox).cloned()
    }

    fn store_status(&self, _agent: &AgentId) -> StoreStatus {
        self.store.clone()
    }

    fn store_access(&self, agent: &AgentId) -> StoreStatus {
        self.store_access.get(agent).cloned().unwrap_or(StoreStatus::Unchecked)
    }

    fn reservations(&self) -> Option<&Reservations> {
        Some(&self.reservations)
    }

    fn keep_reservations(&mut self, reservations: Reservations) {
        self.reservations = reservations;
    }
}

#[derive(Clone, Debug)]
pub struct World {
    pub state: State,
    pub now: Timestamp,
    pub around: Around,
}

impl World {
    /// A cluster of the newest version.
    pub fn new() -> Self {
        Self::of_version(CLUSTER_VERSION)
    }

    pub fn of_version(cluster_version: u32) -> Self {
        let mut world = Self { state: State::new(), now: START, around: Around::default() };
        world.must(Command::CreateCluster { cluster_id: Uuid::from_u128(0xc1), cluster_version });
        world
    }

    /// Decides a request and applies its entry as a replica does.
    pub fn run(&mut self, request: &Request) -> (Result<Outcome, Rejection>, Entry) {
        let mut draft = Draft::new(self.state.clone(), self.now);
        let outcome = draft.decide(request, &mut self.around);
        let (entry, working) = draft.seal(TERM);
        let events = entry.events.len() as u64;
        let first = self.state.revision() + 1;
        let mut one_by_one = self.state.clone();
        for (index, event) in entry.events.iter().enumerate() {
            one_by_one.apply_event(event, entry.time_of(index));
        }
        assert_eq!(self.state.apply(&entry, TERM), Applied::Done { first, last: first + events - 1 });
        assert!(self.state == working, "the working copy differs from what the entry gives");
        one_by_one.history = self.state.history;
        assert!(
            self.state == one_by_one,
            "events that are folded together give another state than one by one"
        );
        (outcome, entry)
    }

    /// A command of the leader, an agent, or a caller without an id.
    pub fn give(&mut self, command: Command) -> Result<Outcome, Rejection> {
        self.run(&Request { actor: Actor::Leader, id: None, command }).0
    }

    pub fn must(&mut self, command: Command) -> Outcome {
        self.give(command).unwrap()
    }

    /// Runs housekeeping until it has no work. Returns the number of passes that had work.
    pub fn run_housekeeping(&mut self) -> usize {
        for round in 0..10_000 {
            let before = self.state.revision();
            self.must(Command::Housekeeping);
            if self.state.revision() == before {
                return round;
            }
        }
        panic!("housekeeping never ends");
    }
}

pub fn label(text: &str) -> Label {
    text.parse().unwrap()
}

pub fn name(text: &str) -> SandboxName {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    SandboxName { namespace: label(namespace), name: label(name) }
}

pub fn agent_id(text: &str) -> AgentId {
    text.parse().unwrap()
}

pub fn incarnation(ledger: u128, start: u64) -> Incarnation {
    Incarnation { ledger: Uuid::from_u128(ledger), start }
}

pub fn agent(id: &str, slots: u64) -> AgentSpec {
    let capacity = Capacity { slots, cpu_millis: 8_000, memory_bytes: 8_000 };
    AgentSpec {
        runtime: "simulated".into(),
        version: "1".into(),
        host: "10.0.0.1".into(),
        ..AgentSpec::new(agent_id(id), incarnation(1, 1), capacity)
    }
}

pub fn create(text: &str) -> CreateSandbox {
    CreateSandbox {
        volumes: None,
        from_template: None,
        spec: SandboxSpec::new(name(text), SharedSpec::default(), "none".parse().unwrap()),
        labels: Labels::new(),
        expiry: None,
        failure_policy: FailurePolicy::Manual,
        recovery_timeout_seconds: 60,
        wait: None,
        queue: None,
    }
}

pub fn adoptable(text: &str) -> Adoptable {
    let CreateSandbox { spec, labels, .. } = create(text);
    Adoptable { spec, labels }
}

/// A terminate with the sandbox's own grace period.
pub fn terminate(target: Target) -> Command {
    Command::TerminateSandbox { target, grace: None }
}

pub fn by_name(text: &str) -> Target {
    Target { sandbox: SandboxRef::Name(name(text)), expected_revision: None }
}

pub fn by_id(id: &SandboxId) -> Target {
    let namespace = label("default");
    Target { sandbox: SandboxRef::Id { namespace, id: id.clone() }, expected_revision: None }
}
