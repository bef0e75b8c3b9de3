//! A small world for the tests of the control node: a state that is driven by commands, and its entries.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "a panic is how a test reports"
)]

mod volumes;

use std::sync::Arc;

use sandkeeper_statemachine::{
    Actor, AgentId, AgentSpec, CallerId, Capacity, Command, CreateSandbox, Credential, DecisionContext,
    Draft, Entry, Grants, Incarnation, Label, Mode, Outcome, OwnedVolume, Principal, Rejection, Report,
    ReportedState, Request, RequestId, RequestKey, Role, SandboxId, SandboxName, SandboxRef, SandboxSpec,
    SharedSpec, State, Target, TextMap, Timestamp, TokenProof, VolumeRequests,
};
use uuid::Uuid;

/// A state that is driven by commands, with the entries that produced it.
#[derive(Clone)]
pub struct World {
    pub state: State,
    pub entries: Vec<Arc<Entry>>,
    uuids: u128,
}

struct Counting<'a>(&'a mut u128);

impl DecisionContext for Counting<'_> {
    fn new_uuid(&mut self) -> Uuid {
        *self.0 += 1;
        Uuid::from_u128(*self.0)
    }
}

impl World {
    /// A cluster with agent a1 at host.example, 100 slots.
    pub fn with_agent() -> Self {
        let mut world = Self { state: State::new(), entries: Vec::new(), uuids: 0 };
        world.run(Command::CreateCluster { cluster_id: Uuid::nil(), cluster_version: 1 }, Actor::Leader);
        let capacity = Capacity { slots: 100, cpu_millis: 64_000, memory_bytes: 1 << 36 };
        let spec = AgentSpec {
            runtime: "simulated".into(),
            version: "0".into(),
            host: "host.example".into(),
            ..AgentSpec::new(agent(), incarnation(), capacity)
        };
        world.run(Command::RegisterAgent(Box::new(spec)), Actor::Agent(agent()));
        world
    }

    pub fn name(name: &str) -> SandboxName {
        SandboxName { namespace: Label::default_name(), name: name.parse().unwrap() }
    }

    pub fn run(&mut self, command: Command, actor: Actor) -> Outcome {
        self.ask(&Request { actor, id: None, command }).unwrap()
    }

    pub fn ask(&mut self, request: &Request) -> Result<Outcome, Rejection> {
        let mut draft = Draft::new(self.state.clone(), Timestamp(1_700_000_000_000_000_000));
        let outcome = draft.decide(request, &mut Counting(&mut self.uuids))?;
        if draft.is_empty() {
            return Ok(outcome);
        }
        let (entry, _) = draft.seal(1);
        self.state.apply(&entry, 1);
        self.entries.push(Arc::new(entry));
        Ok(outcome)
    }

    fn create_with(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut CreateSandbox),
    ) -> (SandboxId, RequestKey) {
        self.run_create(&create_request(Actor::Client("test".into()), name, change))
    }

    pub fn run_create(&mut self, request: &Request) -> (SandboxId, RequestKey) {
        let key = RequestKey {
            namespace: Some(Label::default_name()),
            id: request.id.as_ref().unwrap().id.clone(),
        };
        let Outcome::Sandbox { sandbox, .. } = self.ask(request).unwrap() else {
            panic!("a sandbox is made")
        };
        (sandbox.id.clone(), key)
    }

    /// Creates a STRONG sandbox with the label app=NAME.
    pub fn create_strong(&mut self, name: &str) -> (SandboxId, RequestKey) {
        self.create_with(name, |create| {
            create.spec.mode = Mode::Strong;
            create.labels = TextMap::from([("app", name)]);
        })
    }

    /// Creates a sandbox whose record takes about `bytes`, also on disk.
    pub fn create_large(&mut self, name: &str, bytes: usize) -> SandboxId {
        let noise = |at| blake3::hash(format!("{name} {at}").as_bytes()).to_hex().to_string();
        let noise: String = (0..bytes.div_ceil(64)).map(noise).collect();
        self.create_with(name, |create| create.spec.template_mut().envs = TextMap::from([("LARGE", noise)])).0
    }

    pub fn report(&mut self, id: &SandboxId, state: ReportedState) {
        let generation = self.state.sandbox(id).unwrap().status.generation;
        let report =
            Report { agent: agent(), incarnation: incarnation(), sandbox_id: id.clone(), generation, state };
        self.run(Command::Report(report), Actor::Agent(agent()));
    }

    pub fn terminate(&mut self, id: &SandboxId) {
        let sandbox = SandboxRef::Id { namespace: Label::default_name(), id: id.clone() };
        let target = Target { sandbox, expected_revision: None };
        self.run(Command::TerminateSandbox { target, grace: None }, Actor::Client("test".into()));
    }
}

pub fn principal(role: Role, namespace: &str) -> Principal {
    Principal {
        name: "ci".into(),
        credential: Credential::Token(TokenProof::of("secret")),
        role,
        namespace: Some(namespace.parse().unwrap()),
        grants: Grants::default(),
        on_behalf_of: None,
        subject: None,
        acts_for: None,
    }
}

pub fn agent() -> AgentId {
    "a1".parse().unwrap()
}

pub fn incarnation() -> Incarnation {
    Incarnation { ledger: Uuid::from_u128(7), start: 1 }
}

/// A create with the API's defaults, except for what `change` sets. Its request id is new.
pub fn create_request(actor: Actor, name: &str, change: impl FnOnce(&mut CreateSandbox)) -> Request {
    let id = RequestId::Uuid(Uuid::new_v4());
    let mut create = CreateSandbox {
        spec: SandboxSpec::new(World::name(name), SharedSpec::default(), id.clone()),
        ..crate::create(0)
    };
    change(&mut create);
    Request {
        actor,
        id: Some(CallerId { id, retention: crate::REMEMBERED }),
        command: Command::CreateSandbox(Box::new(create)),
    }
}

/// Gives a create a home of the default size.
pub fn with_home(create: &mut CreateSandbox) {
    let home = Some(OwnedVolume::default());
    create.volumes = Some(Box::new(VolumeRequests { mounts: Vec::new(), home, disk: None }));
}
