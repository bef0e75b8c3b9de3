//! Properties of every input sequence, checked against a model of the runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::spec::{SandboxSpec, SavedMemory, VolumeKind, VolumeSpec};
use sandkeeper_agent_base::table::{Phase, StartFailure};
use sandkeeper_proto::v1::SandboxState;

use super::tests::{fresh_state, incarnation};
use super::*;
use crate::wire;

const CAPACITY: Capacity = Capacity { slots: 3, cpu_millis: 10, memory_bytes: 10 };
const SESSIONS: u64 = 3;

#[derive(Clone, Debug)]
enum Step {
    Command {
        session: u64,
        term: u64,
        body: Box<Body>,
    },
    Reopen {
        session: u64,
    },
    /// The n-th pending runtime call succeeds or fails.
    ForkResponse {
        at: usize,
        well: bool,
    },
    /// The n-th running workload ends.
    Ended {
        at: usize,
    },
    /// The leader suspends or resumes the n-th sandbox.
    Freeze {
        at: usize,
        frozen: bool,
    },
    /// The n-th freeze, thaw or save in progress ends.
    Suspension {
        at: usize,
        well: bool,
    },
    Tick {
        by: u64,
    },
}

fn machine_volume() -> VolumeSpec {
    let volume_id = "machine".to_owned();
    let path = String::new();
    VolumeSpec { volume_id, attachment: 1, kind: VolumeKind::Machine, path, read_only: false }
}

fn any_order() -> impl Strategy<Value = Order> {
    (0u8..4, 1u64..5, 0u64..8, 0u16..3, proptest::option::of(0u64..50)).prop_map(
        |(id, generation, cpu, port, expires_at)| Order {
            spec: Arc::new(SandboxSpec {
                cluster_id: "blue".to_owned(),
                sandbox_id: format!("s{id}"),
                generation,
                cpu_millis: cpu,
                memory_bytes: 8 - cpu,
                ports: vec![80 + port],
                volumes: if id == 0 { Vec::new() } else { vec![machine_volume()] },
                ..SandboxSpec::default()
            }),
            expires_at: expires_at.map(BootTime),
            expire_time: None,
            lease: None,
            heard: None,
            idle_timeout: None,
        },
    )
}

fn any_body() -> impl Strategy<Value = Body> {
    let id = || (0u8..4).prop_map(|id| format!("s{id}"));
    prop_oneof![
        4 => any_order().prop_map(Body::Create),
        3 => (id(), 1u64..5).prop_map(|(sandbox_id, generation)| Body::Terminate { sandbox_id, generation, grace: None, shut_down: false, kept_layer: None }),
        1 => (id(), 1u64..5, proptest::option::of(0u64..50), any::<bool>()).prop_map(|(sandbox_id, generation, expires_at, frozen)| {
            let lease = Some(LeaseTerms { length: Duration::from_secs(5), revision: 7 });
            Body::Update(Update { sandbox_id, generation, expires_at: expires_at.map(BootTime), lease, frozen, ..Update::default() })
        }),
        1 => Just(Body::Inventory),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..SESSIONS, 0u64..4, any_body())
            .prop_map(|(session, term, body)| Step::Command { session, term, body: Box::new(body) }),
        1 => (0..SESSIONS).prop_map(|session| Step::Reopen { session }),
        6 => (any::<usize>(), prop::bool::weighted(0.8)).prop_map(|(at, well)| Step::ForkResponse { at, well }),
        2 => any::<usize>().prop_map(|at| Step::Ended { at }),
        4 => (any::<usize>(), prop::bool::weighted(0.7)).prop_map(|(at, frozen)| Step::Freeze { at, frozen }),
        5 => (any::<usize>(), prop::bool::weighted(0.7)).prop_map(|(at, well)| Step::Suspension { at, well }),
        1 => (0u64..20).prop_map(|by| Step::Tick { by }),
    ]
}

/// The actual state of a sandbox.
#[derive(Clone, Debug)]
enum Real {
    Starting(Order),
    Running(Order),
    /// Its workload has exited, and its files remain.
    Ended(Order),
    Removing(Order),
}

/// A call of the runtime that suspends or resumes a sandbox.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    SetFrozen(bool),
    Save,
}

/// A sandbox id and a generation.
type Generation = (String, u64);

struct World {
    calls: BTreeMap<Generation, Call>,
    frozen: BTreeSet<Generation>,
    saved: BTreeSet<Generation>,
    state: State,
    real: BTreeMap<String, Real>,
    sequences: BTreeMap<u64, u64>,
    /// The newest session of each node.
    sessions: [u64; SESSIONS as usize],
    now: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            state: fresh_state(CAPACITY),
            real: BTreeMap::new(),
            calls: BTreeMap::new(),
            frozen: BTreeSet::new(),
            saved: BTreeSet::new(),
            sequences: BTreeMap::new(),
            sessions: [1, 2, 3],
            now: 0,
        };
        for session in world.sessions {
            world.open(session);
        }
        world
    }

    fn open(&mut self, session: u64) {
        self.feed(&Input::Opened { session });
        let cluster_id = "blue".to_owned();
        let predecessor_id = String::new();
        self.feed(&Input::Welcome { session, cluster_id, predecessor_id });
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Command { session, term, body } => self.command(session, term, *body),
            Step::Reopen { session } => {
                let newest = self.sessions.into_iter().max().unwrap() + 1;
                let old = std::mem::replace(&mut self.sessions[session as usize], newest);
                self.feed(&Input::Closed { session: old });
                self.open(newest);
            }
            Step::ForkResponse { at, well } => self.response(at, well),
            Step::Ended { at } => {
                let running: Vec<_> =
                    self.real.iter().filter(|(_, real)| matches!(real, Real::Running(_))).collect();
                let Some((id, Real::Running(order))) = pick(&running, at) else { return };
                let id = (*id).clone();
                let order = order.clone();
                self.real.insert(id.clone(), Real::Ended(order));
                let exit = Ended { exit_code: Some(1), reason: String::new(), ..Ended::default() };
                self.feed(&Input::Exited { sandbox_id: id, exit });
            }
            Step::Freeze { at, frozen } => {
                let all: Vec<_> = self.state.table.iter().map(|(_, sandbox)| sandbox.order.clone()).collect();
                let Some(Order { spec, expires_at, .. }) = pick(&all, at).cloned() else { return };
                let sandbox_id = spec.sandbox_id.clone();
                let generation = spec.generation;
                let update = Update { sandbox_id, generation, expires_at, frozen, ..Update::default() };
                let obeyed = self.sessions.iter().position(|session| *session == self.state.fence.obeyed);
                self.command(obeyed.unwrap_or(0) as u64, self.state.fence.term, Body::Update(update));
            }
            Step::Suspension { at, well } => self.end_call(at, well),
            Step::Tick { by } => {
                self.now += by;
                self.feed(&Input::Tick);
                assert_eq!(self.state.table.overdue(BootTime(self.now)).count(), 0);
            }
        }
    }

    fn command(&mut self, session: u64, term: u64, body: Body) {
        let session = self.sessions[session as usize];
        let sequence = self.sequences.entry(session).or_default();
        *sequence += 1;
        let command = Command { session, term, sequence: *sequence, incarnation: incarnation(1), body };
        self.feed(&Input::Command(command));
    }

    fn response(&mut self, at: usize, well: bool) {
        let waiting: Vec<_> = self
            .real
            .iter()
            .filter(|(_, real)| matches!(real, Real::Starting(_) | Real::Removing(_)))
            .map(|(id, real)| (id.clone(), real.clone()))
            .collect();
        match pick(&waiting, at) {
            Some((id, Real::Starting(order))) if well => {
                self.real.insert(id.clone(), Real::Running(order.clone()));
                self.feed(&Input::Created { order: order.clone(), result: Ok(()) });
            }
            Some((id, Real::Starting(order))) => {
                self.real.remove(id);
                self.feed(&Input::Created {
                    order: order.clone(),
                    result: Err(StartFailure { reason: "no".to_owned(), ..StartFailure::default() }),
                });
            }
            Some((id, _)) => {
                self.real.remove(id);
                self.feed(&Input::Removed { sandbox_id: id.clone() });
            }
            None => {}
        }
    }

    fn end_call(&mut self, at: usize, well: bool) {
        let Some(key) = pick(&self.calls.keys().cloned().collect::<Vec<_>>(), at).cloned() else { return };
        let (sandbox_id, generation) = key.clone();
        match (self.calls.remove(&key), self.real.get(&sandbox_id).cloned()) {
            (Some(Call::SetFrozen(frozen)), _) => {
                let frozen = frozen && well;
                if frozen {
                    self.frozen.insert(key);
                }
                self.feed(&Input::Frozen { sandbox_id, generation, frozen });
            }
            (_, Some(Real::Running(order))) if well => {
                let is_ending = self.state.table.get(&sandbox_id).unwrap().phase != Phase::Running;
                self.real.insert(sandbox_id.clone(), Real::Ended(order));
                self.saved.insert(key);
                let saved_memory = Some(SavedMemory { machine: "machine=m".to_owned(), key: [7; 32] });
                let exit = Ended { saved_memory, ..Ended::default() };
                self.feed(&Input::Exited { sandbox_id: sandbox_id.clone(), exit });
                let report = wire::report(&self.state, &sandbox_id, generation, "host");
                assert_eq!(report.saved_memory.is_none(), is_ending);
            }
            _ => self.feed(&Input::SaveFailed { sandbox_id, generation, reason: "no space".to_owned() }),
        }
    }

    fn feed(&mut self, input: &Input) {
        let before = self.state.clone();
        let actions = plan(&self.state, input, BootTime(self.now));
        for action in &actions {
            self.state.apply(action);
            self.perform(action);
        }
        self.check(&before, input, &actions);
    }

    /// Calls for one generation never overlap, and only a frozen sandbox is saved.
    fn begin_call(&mut self, action: &Action) {
        let (key, call) = match action.clone() {
            Action::SetFrozen { sandbox_id, generation, frozen } => {
                ((sandbox_id, generation), Call::SetFrozen(frozen))
            }
            Action::Save { sandbox_id, generation } => ((sandbox_id, generation), Call::Save),
            Action::Create(order) => {
                // The commands in this model may reuse the generation of a removed sandbox.
                self.calls.retain(|(id, _), _| *id != order.spec.sandbox_id);
                return;
            }
            _ => return,
        };
        if call == Call::Save {
            assert!(self.frozen.remove(&key), "{key:?} is saved without a new freeze");
            assert!(matches!(&self.real[&key.0], Real::Running(order) if !order.spec.volumes.is_empty()));
        } else {
            self.frozen.remove(&key);
        }
        assert_eq!(self.calls.insert(key, call), None, "{action} overlaps another call");
    }

    /// The model runtime, which asserts its contract.
    fn perform(&mut self, action: &Action) {
        self.begin_call(action);
        match action {
            Action::Create(order) => {
                let id = &order.spec.sandbox_id;
                assert!(
                    matches!(self.state.table.get(id).unwrap().phase, Phase::Creating { .. }),
                    "no placeholder"
                );
                let before = self.real.insert(id.clone(), Real::Starting(order.clone()));
                assert!(before.is_none(), "{before:?} is there and another is started");
            }
            Action::Remove { sandbox_id, .. } => {
                let order = match self.real.get(sandbox_id) {
                    Some(Real::Running(order) | Real::Ended(order)) => order.clone(),
                    other => panic!("{other:?} is to be removed"),
                };
                self.real.insert(sandbox_id.clone(), Real::Removing(order));
            }
            Action::End { sandbox_id, .. } | Action::SetFrozen { sandbox_id, frozen: true, .. } => {
                assert!(matches!(self.real[sandbox_id], Real::Running(_)));
            }
            _ => {}
        }
    }

    fn check(&self, before: &State, input: &Input, actions: &[Action]) {
        let used = self.state.table.used();
        assert!(used.slots <= CAPACITY.slots);
        assert!(used.cpu_millis <= CAPACITY.cpu_millis && used.memory_bytes <= CAPACITY.memory_bytes);
        assert!(self.state.fence.term >= before.fence.term);
        if let Input::Command(command) = input
            && (command.term < before.fence.term || command.term == 0)
        {
            assert_eq!(self.state.table, before.table, "a lower term changed something");
        }
        // Every existing sandbox is in the table, with a matching phase.
        for (id, real) in &self.real {
            let phase = &self.state.table.get(id).unwrap_or_else(|| panic!("{id} is forgotten")).phase;
            let knows = match real {
                Real::Starting(_) => {
                    matches!(phase, Phase::Creating { .. } | Phase::Stopping { creating: true, .. })
                }
                Real::Running(_) => matches!(phase, Phase::Running | Phase::Ending { .. }),
                Real::Ended(_) => matches!(phase, Phase::Exited { .. }),
                Real::Removing(_) => matches!(phase, Phase::Stopping { creating: false, .. }),
            };
            assert!(knows, "{id} is {real:?}, and {phase:?} in the table");
        }
        // A frozen sandbox that nothing is working on either cannot be saved, or reports why its save has failed.
        for (id, sandbox) in self.state.table.iter().filter(|(_, sandbox)| sandbox.is_frozen()) {
            let is_busy = self.calls.contains_key(&(id.to_owned(), sandbox.generation));
            let reason = wire::report(&self.state, id, sandbox.generation, "host").reason;
            assert!(is_busy || sandbox.freeze.wanted, "{id} is not thawed");
            assert!(is_busy || sandbox.order.spec.volumes.is_empty() || reason.contains("no space"));
        }
        for (id, sandbox) in before.table.iter() {
            if let Some(after) = self.state.table.get(id) {
                assert!(after.generation >= sandbox.generation, "{id} went back in generations");
            }
        }
        for action in actions {
            if let Action::Report { sandbox_id, generation } = action {
                self.check_report(sandbox_id, *generation);
            }
        }
    }

    /// Only a sandbox that does not exist is reported as absent.
    fn check_report(&self, id: &str, generation: u64) {
        let report = wire::report(&self.state, id, generation, "host");
        assert!(report.saved_memory.is_none() || self.saved.contains(&(id.to_owned(), generation)));
        if report.state() != SandboxState::Absent {
            return;
        }
        let real = match self.real.get(id) {
            Some(Real::Starting(o) | Real::Running(o) | Real::Ended(o) | Real::Removing(o)) => {
                o.spec.generation
            }
            None => return,
        };
        assert_ne!(real, generation, "{id} is there and called absent");
    }

    /// Completes all calls and terminates all sandboxes. Nothing may remain.
    fn end(&mut self) {
        let newest = self.sessions.into_iter().max().unwrap() + 1;
        self.sessions[0] = newest;
        self.open(newest);
        let ids: Vec<_> = self.state.table.iter().map(|(id, _)| id.to_owned()).collect();
        for sandbox_id in ids {
            self.command(
                0,
                1_000,
                Body::Terminate {
                    sandbox_id,
                    generation: 1_000,
                    grace: None,
                    shut_down: false,
                    kept_layer: None,
                },
            );
        }
        while self.real.values().any(|real| matches!(real, Real::Starting(_) | Real::Removing(_))) {
            self.response(0, true);
        }
        assert!(self.real.is_empty());
        assert_eq!(self.state.table, sandkeeper_agent_base::table::Table::default());
    }
}

fn pick<T>(from: &[T], at: usize) -> Option<&T> {
    from.get(at.checked_rem(from.len())?)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn invariants_hold_for_any_input_sequence(steps in proptest::collection::vec(any_step(), 1..120)) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
        }
        world.end();
    }
}
