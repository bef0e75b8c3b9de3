//! Templates, warm pools, suspension, jobs, images and builds.

mod catalog;
mod claims;
mod egress;
mod expiry;
mod golden;
mod host_dirs;
mod jobs;
mod nesting;
mod pools;
mod properties;
mod rollouts;
mod suspension;
mod teams;

use super::world::*;
use crate::*;

/// An agent with every capability.
fn capable_agent(id: &str, slots: u64) -> AgentSpec {
    use Capabilities as C;
    let features = [
        C::HOST_PROGRAMS,
        C::IMAGES,
        C::VOLUMES,
        C::SECRETS,
        C::SETUID,
        C::EGRESS_RULES,
        C::FREEZE,
        C::IDLE_TIMEOUT,
    ];
    AgentSpec {
        capabilities: Some(C::new(features, [])),
        disk_bytes: Some(100 << 30),
        networks: vec![NetworkMode::Host, NetworkMode::Bridge],
        ..agent(id, slots)
    }
}

fn cluster(slots: u64) -> World {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(capable_agent("a1", slots))));
    world
}

fn spec(command: &str) -> TemplateSpec {
    let template = SharedSpec {
        command: vec![command.into()],
        envs: [("A", "template")].into(),
        ..SharedSpec::default()
    };
    let instance = InstanceSpec {
        template: template.into(),
        lifecycle: Lifecycle::default(),
        read_only_root: false,
        home: None,
        disk: None,
    };
    let labels = [("team", "a")].into();
    TemplateSpec {
        instance,
        labels,
        ttl: None,
        failure_policy: FailurePolicy::Manual,
        recovery_timeout_seconds: 60,
    }
}

fn about(text: &str, action: TemplateAction) -> Command {
    Command::Template(Box::new(TemplateCommand { name: name(text), action }))
}

fn define(text: &str, spec: TemplateSpec, min: u32, max: u32) -> Command {
    about(text, TemplateAction::Create { spec, warm: WarmRange { min, max } })
}

fn update(text: &str, spec: Option<TemplateSpec>, warm_min: Option<u32>) -> Command {
    about(
        text,
        TemplateAction::Update {
            expected_revision: None,
            spec,
            keep_secrets: Vec::new(),
            warm_min,
            warm_max: None,
        },
    )
}

fn from(template: &str, text: &str) -> CreateSandbox {
    let from = FromTemplate {
        name: label(template),
        sets_pool: false,
        sets_failure_policy: false,
        sets_recovery_timeout: false,
        namespace: None,
    };
    let mut create = CreateSandbox { from_template: Some(Box::new(from)), ..create(text) };
    (create.spec.mode, create.spec.request_id) = (Mode::Strong, text.parse().unwrap());
    create
}

fn with_options(mut create: CreateSandbox, options: SandboxOptions) -> CreateSandbox {
    create.spec.template_mut().options = options.stored();
    create
}

fn idle(action: IdleAction) -> SandboxOptions {
    SandboxOptions { idle: Some(IdlePolicy { timeout: 90 * SECOND, action }), ..SandboxOptions::default() }
}

/// A caller's create, with its request id.
fn request(create: CreateSandbox) -> Request {
    let id = Some(CallerId { id: create.spec.request_id.clone(), retention: 60 * SECOND });
    Request { actor: Actor::Client("test".into()), id, command: Command::CreateSandbox(Box::new(create)) }
}

fn report(sandbox: &Sandbox, state: ReportedState) -> Command {
    let Held { agent, generation, .. } = sandbox.status.held[0].clone();
    Command::Report(Report {
        agent,
        incarnation: incarnation(1, 1),
        sandbox_id: sandbox.id.clone(),
        generation,
        state,
    })
}

fn running() -> ReportedState {
    ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 }
}

impl World {
    fn in_phase(&self, phase: Phase) -> Vec<Sandbox> {
        self.state.sandboxes().filter(|sandbox| sandbox.status.phase == phase).cloned().collect()
    }

    /// The agents report this of every sandbox in a phase. Returns how many there were.
    pub(super) fn report_all(&mut self, phase: Phase, state: &ReportedState) -> usize {
        let sandboxes = self.in_phase(phase);
        for sandbox in &sandboxes {
            self.must(report(sandbox, state.clone()));
        }
        sandboxes.len()
    }

    /// Runs housekeeping and well-behaved agents until nothing changes.
    fn settle(&mut self) {
        for _ in 0..100 {
            let rounds = self.run_housekeeping();
            let gone = self.report_all(Phase::Terminating, &ReportedState::Absent);
            if rounds + gone + self.report_all(Phase::Allocated, &running()) == 0 {
                return;
            }
        }
        panic!("the pools never settle");
    }

    fn pool(&self, text: &str) -> PoolStatus {
        self.state
            .pool_status(self.state.template(&name(text)).unwrap(), self.now.max(self.state.last_time()))
    }

    fn created(&mut self, create: CreateSandbox) -> Sandbox {
        match self.run(&request(create)).0.unwrap() {
            Outcome::Sandbox { sandbox, .. } => *sandbox,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn named(&self, text: &str) -> Sandbox {
        self.state.sandbox_named(&name(text)).unwrap().clone()
    }

    fn wait(&mut self, seconds: i64) {
        self.now = self.now.plus(seconds * SECOND);
    }

    /// The code and message of a rejection, which must have changed nothing.
    #[track_caller]
    fn rejection(&mut self, command: Command) -> String {
        let before = self.state.revision();
        let rejection = self.give(command).unwrap_err();
        assert_eq!(self.state.revision(), before);
        format!("{}: {rejection}", rejection.code())
    }
}
