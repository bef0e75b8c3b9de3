//! Reservations and devices.

mod devices;
mod properties;
mod reservations;

use smol_str::SmolStr;

use super::*;
use crate::tests::golden::hex;

/// An agent of containers with 8,000 thousandths of a CPU, 8,000 bytes of memory, and these devices.
fn host(id: &str, slots: u64, devices: &[&str]) -> AgentSpec {
    use Capabilities as C;
    let mut agent = capable_agent(id, slots);
    let features = [C::RESERVATIONS, C::DEVICES, C::RESIZE, C::JOBS, C::COMMIT];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(SmolStr::new));
    agent.devices = (!devices.is_empty()).then(|| devices.iter().map(SmolStr::new).collect());
    agent
}

fn registering(agent: AgentSpec) -> Command {
    Command::RegisterAgent(Box::new(agent))
}

fn fleet(agents: impl IntoIterator<Item = AgentSpec>) -> World {
    let mut world = World::new();
    for agent in agents {
        world.must(registering(agent));
    }
    world
}

fn amounts(cpu_millis: u64, memory_bytes: u64) -> Resources {
    Resources { cpu_millis, memory_bytes }
}

/// Sets the ratios of a namespace, or with "" those of the default quota, in thousandths.
fn ratios(namespace: &str, cpu: u32, memory: u32) -> Command {
    quota(namespace, |_, rules| rules.overcommit = Some(Overcommit::new(Some(Some(cpu)), Some(Some(memory)))))
}

fn container(text: &str, limits: Resources, devices: &[&str]) -> CreateSandbox {
    let devices = (!devices.is_empty()).then(|| devices.iter().map(|text| text.parse().unwrap()).collect());
    let mut create = with_options(create(text), SandboxOptions { devices, ..SandboxOptions::default() });
    create.spec.template_mut().image = "busybox".into();
    create.spec.template_mut().resources = limits;
    create
}

fn waiting(create: CreateSandbox) -> Command {
    make(CreateSandbox { wait: Some(3_600 * SECOND), ..create })
}

fn template_of(create: CreateSandbox) -> TemplateSpec {
    let mut template = spec("serve");
    template.instance.template = create.spec.template;
    template
}

fn resize(target: Target, limits: Resources) -> Command {
    Command::UpdateSandbox {
        target,
        update: SandboxUpdate { resources: Some(limits), ..SandboxUpdate::default() },
    }
}

fn start(target: Target) -> Command {
    Command::StartSandbox { target, mode: None, queue: None, wait: false }
}

fn explanation(world: &mut World, text: &str) -> Explanation {
    let Outcome::Explained(said) = world.must(Command::ExplainSandbox(by_name(text).sandbox)) else {
        panic!()
    };
    *said
}

fn agent_of(world: &World, text: &str) -> Option<String> {
    world.named(text).holder().map(ToString::to_string)
}

fn assert_snapshot_has_same_indexes(state: &State) {
    let loaded = State::from_snapshot_chunks(state.snapshot_chunks().map(Ok::<_, !>)).unwrap();
    assert!(loaded == *state, "the indexes differ from those of a snapshot");
}

#[test]
fn an_older_cluster_rejects_both_and_records_no_devices() {
    let mut world = World::of_version(18);
    let mut agent = host("a1", 4, &["a.com/gpu=0"]);
    world.must(registering(agent.clone()));
    assert!(world.state.agent(&agent_id("a1")).unwrap().spec.devices().is_empty());
    for command in [
        ratios("a", 2_000, 2_000),
        quota("a", |limits, _| limits.devices = Some(Some(1))),
        make(container("box", amounts(0, 0), &["gpu"])),
    ] {
        assert!(world.rejection(command).contains("version 19"));
    }
    world.must(Command::UpgradeCluster { version: 19 });
    world.must(registering(agent.clone()));
    world.must(make(container("box", amounts(0, 0), &["gpu"])));
    agent.devices = None;
    assert_eq!(*agent.as_recorded(18), agent);
}

#[test]
fn version_19_keeps_the_bytes_of_reservations_and_devices() {
    let mut world = World::of_version(19);
    let mut lines = Vec::new();
    let mut record = |world: &mut World, command| {
        let mut bytes = Vec::new();
        encoding::encode_into(&command, &mut bytes);
        let (outcome, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
        outcome.unwrap();
        assert_eq!(Entry::decode(entry.encoded()).unwrap(), entry);
        lines.extend([hex(&bytes), hex(entry.encoded())]);
    };
    record(&mut world, registering(host("a1", 4, &["a.com/gpu=0", "a.com/gpu=1"])));
    record(&mut world, ratios("", 20_000, 4_000));
    record(&mut world, quota("", |limits, _| limits.devices = Some(Some(1))));
    record(&mut world, make(container("box", amounts(1_000, 2_000), &["gpu"])));
    record(
        &mut world,
        make(CreateSandbox { queue: Some(SECOND), ..container("next", amounts(0, 0), &["gpu"]) }),
    );
    world.must(define("py", template_of(container("py", amounts(1_000, 0), &[])), 1, 1));
    world.must(terminate(by_name("next")));
    world.settle();
    record(&mut world, resize(by_name("box"), amounts(2_000, 0)));
    record(&mut world, make(from("py", "claim")));
    let mut grants = Vec::new();
    encoding::encode_into(&Grants { devices: Some(()), ..Grants::default() }, &mut grants);
    lines.push(hex(&grants));
    lines.extend(world.state.snapshot_chunks().map(|chunk| hex(&chunk)));
    insta::assert_snapshot!("version_19", lines.join("\n"));
}
