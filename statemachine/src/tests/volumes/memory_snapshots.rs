//! Templates of virtual machines, and templates of other namespaces.

use super::*;

pub(super) fn template_spec(options: SandboxOptions) -> TemplateSpec {
    let template = SharedSpec { image: "debian".into(), options: options.stored(), ..SharedSpec::default() };
    let instance = InstanceSpec {
        template: template.into(),
        lifecycle: Lifecycle::default(),
        read_only_root: false,
        home: Some(OwnedVolume::default()),
        disk: None,
    };
    TemplateSpec {
        instance,
        labels: Labels::new(),
        ttl: None,
        failure_policy: FailurePolicy::Manual,
        recovery_timeout_seconds: 60,
    }
}

pub(super) fn define(spec: TemplateSpec, warm: u32) -> Command {
    let action = TemplateAction::Create { spec, warm: WarmRange { min: warm, max: warm } };
    Command::Template(Box::new(TemplateCommand { name: name("dev"), action }))
}

pub(super) fn from_template(text: &str) -> Command {
    let namespace = text.contains('/').then(Label::default_name);
    let from = FromTemplate {
        name: label("dev"),
        namespace,
        sets_pool: false,
        sets_failure_policy: false,
        sets_recovery_timeout: false,
    };
    make(CreateSandbox { from_template: Some(Box::new(from)), ..create(text) })
}

impl World {
    /// The name of the first live instance that is, or is not, golden.
    fn instance(&self, golden: bool) -> Option<String> {
        let mut live = self.state.sandboxes().filter(|one| one.status.phase != Phase::Terminating);
        let found = live.find(|one| one.spec.template.is_warm() && one.spec.template.is_golden() == golden);
        found.map(|one| one.spec.name.name.to_string())
    }

    fn snapshot_status(&self) -> Option<MemorySnapshot> {
        self.state.pool_status(self.state.template(&name("dev")).unwrap(), self.now).memory_snapshot
    }

    pub(super) fn build_snapshot(&mut self, key: &str) {
        self.run_housekeeping();
        let golden = self.instance(true).unwrap();
        assert_eq!((self.snapshot_status(), self.instance(false)), (Some(MemorySnapshot::Building), None));
        self.hear(&golden, running());
        assert!(self.sandbox(&golden).status.is_suspended());
        self.save(&golden, key);
        assert_eq!(self.snapshot_status(), Some(MemorySnapshot::Ready));
        self.run_housekeeping();
    }
}

#[test]
fn a_template_boots_once_and_its_sandboxes_are_restored() {
    let mut world = vm_cluster();
    world.must(define(template_spec(SandboxOptions::default()), 1));
    world.build_snapshot("k1");
    assert_eq!(world.memory_of(&world.instance(false).unwrap()), Some("k1".into()));
    world.must(from_template("missed"));
    assert_eq!(world.memory_of("missed"), Some("k1".into()));
    let golden = world.instance(true).unwrap();
    assert_eq!(world.volume("missed.home").head, world.volume(&format!("{golden}.home")).head);
    assert!(world.rejects(resume(&golden)).contains("warm instance"));

    world.must(Command::Template(Box::new(TemplateCommand {
        name: name("dev"),
        action: TemplateAction::Delete,
    })));
    world.run_housekeeping();
    assert_eq!((world.instance(true), world.memory_of("missed")), (None, Some("k1".into())));
}

#[test]
fn a_damaged_or_incompatible_snapshot_is_built_again() {
    let mut world = vm_cluster();
    world.must(define(template_spec(SandboxOptions::default()), 0));
    assert!(world.state.next_deadline().is_some_and(|due| due <= world.state.last_time()));
    world.build_snapshot("k1");
    world.must(from_template("slow"));
    world.hear("slow", ReportedState::MemoryConsumed { reason: "cancelled".into() });
    assert_eq!(world.snapshot_status(), Some(MemorySnapshot::Ready));
    world.must(from_template("first"));
    world.hear("first", ReportedState::MemoryLost { reason: "damaged".into() });
    world.build_snapshot("k2");

    let old = world.instance(true);
    world.must(Command::RegisterAgent(Box::new(vm_agent("a1", "q10"))));
    world.must(drain("a2", false));
    world.must(from_template("booted"));
    assert_eq!((world.place_of("booted"), world.memory_of("booted")), ("ALLOCATED a1".into(), None));
    world.must(Command::RegisterAgent(Box::new(vm_agent("a2", "q10"))));
    world.run_housekeeping();
    assert!(world.instance(true).is_some_and(|new| Some(new) != old));
}

#[test]
fn memory_of_a_machine_that_never_ran_is_not_recorded() {
    let mut world = vm_cluster();
    world.must(define(template_spec(SandboxOptions::default()), 0));
    world.run_housekeeping();
    world.hear(&world.instance(true).unwrap(), saved("k1"));
    assert_eq!((world.instance(true), world.state.volume_count()), (None, 0));
}

#[test]
fn containers_and_templates_that_opt_out_have_no_snapshot() {
    let opt_out = SandboxOptions { no_memory_snapshot: Some(()), ..SandboxOptions::default() };
    for (mut world, options) in [(vm_cluster(), opt_out), (cluster(), SandboxOptions::default())] {
        world.must(define(template_spec(options), 1));
        world.run_housekeeping();
        assert!(
            world.snapshot_status().is_none()
                && world.instance(true).is_none()
                && world.instance(false).is_some()
        );
    }
}

#[test]
fn an_instance_moves_to_the_namespace_that_claims_it() {
    let mut world = cluster();
    world.must(create_volume("seed", None, None));
    world.must(create_snapshot("dotfiles", "seed", None));
    let mut spec = template_spec(SandboxOptions::default());
    spec.instance.home = Some(OwnedVolume { size_bytes: None, from: Some(label("dotfiles")) });
    world.must(define(spec, 1));
    world.run_housekeeping();
    world.hear(&world.instance(false).unwrap(), running());
    for (text, is_claimed) in [("team/warm", true), ("team/cold", false)] {
        world.must(from_template(text));
        let sandbox = world.sandbox(text);
        let home = world.state.volumes_of(&sandbox).next().unwrap();
        assert_eq!(
            (sandbox.spec.template.is_claimed(), home.name.to_string()),
            (is_claimed, format!("{text}.home"))
        );
        assert_eq!(home.snapshot.as_ref().unwrap().1, label("dotfiles"));
    }
    let usage = world.state.usage(&label("team"));
    assert_eq!((usage.sandboxes, usage.storage_bytes), (2, 10 * GIB));
}

#[test]
fn only_a_gateway_uses_a_template_outside_the_namespace_that_it_acts_in() {
    let mut world = cluster();
    world.must(define(template_spec(SandboxOptions::default()), 0));
    for (identity, is_allowed) in [("user/team/ci", false), ("gateway/edge", true)] {
        let principal = Principal {
            name: "caller".into(),
            credential: Credential::Certificate { identity: identity.into(), enrolled: START },
            role: Role::User,
            namespace: Some(label("team")),
            grants: Grants::ALL,
            on_behalf_of: None,
            subject: None,
            acts_for: None,
        };
        let request = Request {
            actor: Actor::Principal(principal.into()),
            id: None,
            command: from_template("team/box"),
        };
        let outcome = world.run(&request).0;
        assert_eq!(outcome.err().map(|why| why.code()), (!is_allowed).then_some("PERMISSION_DENIED"));
    }
}
