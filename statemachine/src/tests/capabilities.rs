//! Capabilities and runtime classes, in a new cluster and through the upgrade to version 4.

use super::world::*;
use crate::*;

/// An agent with containerd that declares these classes.
pub fn declaring(id: &str, classes: &[&str]) -> AgentSpec {
    let capabilities = Some(Capabilities::new([Capabilities::IMAGES], classes.iter().copied()));
    AgentSpec { runtime: "containerd".into(), capabilities, ..agent(id, 4) }
}

/// A container with this class in its field, and this one in its label.
pub fn container(text: &str, field: Option<&str>, label: Option<&str>) -> CreateSandbox {
    let mut create = create(text);
    create.spec.template_mut().image = "busybox".into();
    create.spec.template_mut().runtime_class = field.map(Into::into);
    create.labels = class_label(label);
    create
}

fn class_label(class: Option<&str>) -> Labels {
    class.map(|class| (RUNTIME_CLASS_LABEL, class)).into_iter().collect()
}

impl World {
    fn register(&mut self, spec: AgentSpec) {
        self.must(Command::RegisterAgent(Box::new(spec)));
    }

    fn create(&mut self, create: CreateSandbox) -> Result<Outcome, Rejection> {
        self.give(Command::CreateSandbox(Box::new(create)))
    }

    fn relabel(&mut self, text: &str, class: Option<&str>) {
        let update = SandboxUpdate { labels: Some(class_label(class)), ..SandboxUpdate::default() };
        self.must(Command::UpdateSandbox { target: by_name(text), update });
    }

    fn agent_of(&self, text: &str) -> Option<&str> {
        self.state.sandbox_named(&name(text)).unwrap().holder().map(AgentId::as_str)
    }

    /// The class in its spec, and the one that its agent is sent.
    #[track_caller]
    fn assert_class(&self, text: &str, recorded: Option<&str>, sent: Option<&str>) {
        let sandbox = self.state.sandbox_named(&name(text)).unwrap();
        assert_eq!(sandbox.spec.template.runtime_class.as_deref(), recorded);
        assert_eq!(self.state.labels_for_agent(sandbox).get(RUNTIME_CLASS_LABEL), sent);
    }
}

#[test]
fn a_sandbox_goes_only_to_an_agent_that_declares_its_class() {
    let mut world = World::new();
    world.register(declaring("a", &["runc"]));
    world.register(declaring("b", &["runc", "gvisor"]));
    world.create(container("by-field", Some("gvisor"), None)).unwrap();
    world.create(container("by-label", None, Some("gvisor"))).unwrap();
    world.create(container("by-both", Some("gvisor"), Some("gvisor"))).unwrap();
    for text in ["by-field", "by-label", "by-both"] {
        assert_eq!(world.agent_of(text), Some("b"));
        world.assert_class(text, Some("gvisor"), Some("gvisor"));
    }
    let refused = world.create(container("kata", Some("kata"), None));
    assert!(matches!(refused, Err(Rejection::NoCapacity(Shortage { runtime: 2, .. }))), "{refused:?}");
    let refused = world.create(container("both", Some("gvisor"), Some("runc")));
    assert!(matches!(refused, Err(Rejection::Invalid(_))), "{refused:?}");
}

#[test]
fn a_sandbox_waiting_for_a_class_reports_it_and_blocks_no_other() {
    let mut world = World::new();
    world.register(declaring("a", &["runc"]));
    world.create(CreateSandbox { wait: Some(SECOND), ..container("kata", Some("kata"), None) }).unwrap();
    let explained = world.must(Command::ExplainSandbox(SandboxRef::Name(name("kata"))));
    assert!(format!("{explained:?}").contains("no runtime class"), "{explained:?}");
    world.create(container("plain", None, None)).unwrap();
    world.register(declaring("b", &["kata"]));
    assert_eq!((world.agent_of("plain"), world.agent_of("kata")), (Some("a"), Some("b")));
}

#[test]
fn declared_capabilities_count_and_the_name_of_the_runtime_does_not() {
    let mut world = World::new();
    world.register(AgentSpec { runtime: "process".into(), ..declaring("a", &[]) });
    world.create(container("image", None, None)).unwrap();
    assert!(matches!(world.create(create("program")), Err(Rejection::NoCapacity(_))));
}

#[test]
fn an_agent_without_declared_capabilities_gets_those_of_its_runtime() {
    let mut world = World::new();
    for runtime in ["process", "containerd"] {
        world.register(AgentSpec { runtime: runtime.into(), ..agent(runtime, 4) });
    }
    world.create(container("image", Some("gvisor"), None)).unwrap();
    // The label never meant anything to a program of the host.
    world.create(CreateSandbox { labels: class_label(Some("gvisor")), ..create("program") }).unwrap();
    assert_eq!((world.agent_of("image"), world.agent_of("program")), (Some("containerd"), Some("process")));
    world.assert_class("program", None, None);
}

#[test]
fn relabelling_never_changes_the_class() {
    let mut world = World::new();
    world.register(declaring("a", &["runc", "gvisor"]));
    world.create(container("isolated", None, Some("gvisor"))).unwrap();
    world.create(container("plain", None, None)).unwrap();
    for label in [Some("runc"), None] {
        world.relabel("isolated", label);
        world.assert_class("isolated", Some("gvisor"), Some("gvisor"));
    }
    world.relabel("plain", Some("gvisor"));
    world.assert_class("plain", None, None);
}

#[test]
fn a_cluster_of_version_3_records_nothing_that_its_old_members_cannot_read() {
    let mut world = World::of_version(3);
    for command in [
        Command::RegisterAgent(Box::new(declaring("a", &["gvisor"]))),
        Command::CreateSandbox(Box::new(container("labelled", None, Some("gvisor")))),
    ] {
        let (outcome, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
        assert_eq!(encoding::version_of_tags(&outcome.unwrap()), 0);
        assert_eq!(entry.encoded()[0], 2);
        assert!(entry.events.iter().all(|event| event.min_cluster_version() <= 3));
    }
    world.assert_class("labelled", None, Some("gvisor"));
    let with_field = container("field", Some("gvisor"), None);
    for command in
        [Command::CreateSandbox(Box::new(with_field.clone())), Command::CreateSandboxes(vec![with_field])]
    {
        let refused = world.give(command).unwrap_err();
        assert!(refused.to_string().contains("needs cluster version 4"), "{refused}");
    }
}

#[test]
fn the_upgrade_records_labelled_classes_and_still_deduplicates_retries() {
    let mut world = World::of_version(3);
    world.register(declaring("a", &["gvisor"]));
    let mut running = container("running", None, Some("gvisor"));
    running.spec.template_mut().ports = vec![80];
    let id = Some(CallerId { id: running.spec.request_id.clone(), retention: SECOND });
    let request =
        Request { actor: Actor::Leader, id, command: Command::CreateSandbox(Box::new(running.clone())) };
    world.run(&request).0.unwrap();
    // It waits for port 80.
    running.spec.name = name("waiting");
    world.create(CreateSandbox { wait: Some(SECOND), ..running }).unwrap();
    let (before, capacity) = (world.state.clone(), world.state.capacity());

    let upgrade = Request { actor: Actor::Leader, id: None, command: Command::UpgradeCluster { version: 4 } };
    let (_, entry) = world.run(&upgrade);
    assert_eq!(entry.encoded()[0], 3);
    assert_eq!(world.state.capacity(), capacity);
    let mut replayed = before.bare();
    replayed.apply(&entry, TERM);
    assert!(replayed.whole().unwrap() == world.state, "a node that replays the upgrade has another state");
    let chunks = world.state.snapshot_chunks().map(Ok::<_, std::io::Error>);
    assert!(State::from_snapshot_chunks(chunks).unwrap() == world.state);

    assert!(matches!(world.run(&request).0, Ok(Outcome::Sandbox { duplicate: true, .. })));
    for text in ["running", "waiting"] {
        world.relabel(text, None);
        world.assert_class(text, Some("gvisor"), Some("gvisor"));
    }
    world.must(Command::CordonAgent { agent: agent_id("a"), reason: "bad disk".into() });
    world.register(declaring("a", &["gvisor"]));
    let agent = world.state.agent(&agent_id("a")).unwrap();
    assert_eq!((&*agent.spec, &*agent.reason), (&declaring("a", &["gvisor"]), "bad disk"));
}

#[test]
fn data_of_a_newer_cluster_version_is_refused() {
    let newer = CLUSTER_VERSION + 1;
    let mut draft = Draft::new(State::new(), START);
    let command = Command::CreateCluster { cluster_id: uuid::Uuid::nil(), cluster_version: newer };
    draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut Around::default()).unwrap();
    let (entry, state) = draft.seal(TERM);
    assert_eq!(Entry::decode(entry.encoded()), Err(DecodeError::NewerCluster(newer)));
    let read = State::from_snapshot_chunks(state.snapshot_chunks().map(Ok::<_, std::io::Error>));
    assert!(matches!(read, Err(SnapshotError::NewerCluster(version)) if version == newer));
}

#[test]
fn a_virtual_machine_without_a_memory_request_counts_with_its_default() {
    let register = |world: &mut World, features: &[&str]| {
        let mut spec = agent("a1", 10);
        spec.capacity.memory_bytes = 1 << 30;
        spec.capabilities = Some(Capabilities::new(features.iter().copied(), []));
        world.must(Command::RegisterAgent(Box::new(spec)));
    };
    let of_image = |name: &str| {
        let mut create = create(name);
        create.spec.template_mut().image = "debian".into();
        Command::CreateSandbox(Box::new(create))
    };
    let allocated = |world: &World| {
        assert!(world.state.clone().bare().whole().unwrap() == world.state, "a restart derives the same");
        world.state.capacity().allocated.memory_bytes
    };
    let (mut world, vms) = (World::new(), [Capabilities::IMAGES, Capabilities::VIRTUAL_MACHINES]);
    register(&mut world, &vms);
    world.must(of_image("a"));
    world.must(of_image("b"));
    assert_eq!(allocated(&world), 1 << 30);
    let Err(Rejection::NoCapacity(shortage)) = world.give(of_image("c")) else { panic!("it was placed") };
    assert_eq!(shortage.memory, 1);

    // The agent returns with another runtime while it holds allocations.
    register(&mut world, &[Capabilities::IMAGES]);
    world.must(of_image("c"));
    assert_eq!(allocated(&world), 0);
    register(&mut world, &vms);
    assert_eq!(allocated(&world), 3 << 29);
}

#[test]
fn a_rejection_names_the_missing_capability_and_its_remedy() {
    let mut world = World::new();
    world.register(AgentSpec { runtime: "process".into(), ..agent("host", 4) });
    let refused = world.create(container("a", None, None)).unwrap_err().to_string();
    assert!(
        refused.starts_with("no agent can run this sandbox: it needs the capability \"images\""),
        "{refused}"
    );
    assert!(refused.contains("--runtime oci"), "{refused}");

    world.register(declaring("containers", &["runc"]));
    let refused = world.create(container("a", Some("gvisor"), None)).unwrap_err().to_string();
    assert!(refused.contains("--runtime-class gvisor=runsc"), "{refused}");

    for text in ["a", "b", "c", "d"] {
        world.create(container(text, None, None)).unwrap();
    }
    let refused = world.create(container("e", None, None)).unwrap_err().to_string();
    assert!(refused.starts_with("no agent has room"), "a capable agent is only full: {refused}");
}

#[test]
fn an_agent_with_processes_and_containers_isolates_only_images() {
    let capabilities = Capabilities::new([Capabilities::HOST_PROGRAMS, Capabilities::CONTAINERS], ["runc"]);
    assert!(!capabilities.isolates() && !capabilities.isolates_without_image());
    let mut world = World::new();
    let networks = [NetworkMode::Host].into();
    world.register(AgentSpec { capabilities: Some(capabilities), networks, ..agent("both", 4) });
    let mut process = create("process");
    process.spec.template_mut().image = String::new();
    world.create(process).unwrap();
    world.create(container("container", None, None)).unwrap();
    let mode = |text| world.state.sandbox_named(&name(text)).unwrap().status.held[0].connection.mode;
    assert_eq!((mode("process"), mode("container")), (NetworkMode::Host, NetworkMode::Bridge));
}
