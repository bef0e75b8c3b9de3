//! Volumes, stop and start, snapshots and forks.

mod bounds;
mod commands;
mod drains;
pub(super) mod golden;
mod hints;
mod key_rotation;
mod life_cycle;
mod lifetimes;
mod machines;
mod memory_snapshots;
mod owners;
mod properties;
mod queues;
mod repairs;
mod saved_files;

use uuid::Uuid;

use super::world::*;
use crate::*;

const GIB: u64 = 1 << 30;

/// An agent with 20 GiB for volumes.
fn volume_agent(id: &str, slots: u64) -> AgentSpec {
    let features =
        [Capabilities::HOST_PROGRAMS, Capabilities::IMAGES, Capabilities::VOLUMES, Capabilities::DISKS];
    AgentSpec {
        capabilities: Some(Capabilities::new(features, [])),
        disk_bytes: Some(20 * GIB),
        ..agent(id, slots)
    }
}

/// An agent that has virtual machines of this kind.
fn vm_agent(id: &str, machine: &str) -> AgentSpec {
    use Capabilities as C;
    let machine = format!("machine={machine}");
    let features =
        [C::IMAGES, C::VOLUMES, C::DISKS, C::FREEZE, C::IDLE_TIMEOUT, C::VIRTUAL_MACHINES, &machine];
    let networks = vec![NetworkMode::Bridge];
    AgentSpec {
        capabilities: Some(C::new(features, ["qemu"])),
        disk_bytes: Some(100 * GIB),
        networks,
        capacity: Capacity { memory_bytes: 8 * GIB, ..agent(id, 4).capacity },
        ..agent(id, 4)
    }
}

/// A cluster with a store, whose agents a1 and a2 have virtual machines of the kind q7.
fn vm_cluster() -> World {
    let mut world = World::new();
    for id in ["a1", "a2"] {
        world.must(Command::RegisterAgent(Box::new(vm_agent(id, "q7"))));
    }
    world.must(about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() }));
    world
}

fn with_image(mut create: CreateSandbox) -> CreateSandbox {
    create.spec.template_mut().image = "debian".into();
    create
}

fn saved(key: &str) -> ReportedState {
    ReportedState::Saved(SavedMemory { machine: "machine=q7".into(), key: key.into() })
}

fn suspend(text: &str) -> Command {
    Command::SuspendSandbox(by_name(text))
}

fn resume(text: &str) -> Command {
    Command::ResumeSandbox(by_name(text))
}

fn start_cold(text: &str) -> Command {
    Command::StartSandbox { target: by_name(text), mode: Some(StartMode::Cold), wait: false, queue: None }
}

/// A cluster with the agents a1 and a2, and no store.
fn storeless() -> World {
    let mut world = World::new();
    for id in ["a1", "a2"] {
        world.must(Command::RegisterAgent(Box::new(volume_agent(id, 4))));
    }
    world
}

fn cluster() -> World {
    let mut world = storeless();
    world.must(about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() }));
    world
}

fn about_volume(command: VolumeCommand) -> Command {
    Command::Volume(Box::new(command))
}

fn volume_name(text: &str) -> VolumeName {
    VolumeName::parse(Label::default_name(), text).unwrap()
}

fn snapshot_name(text: &str) -> SnapshotName {
    SnapshotName { namespace: Label::default_name(), name: label(text) }
}

fn create_volume(text: &str, size_bytes: Option<u64>, from: Option<&str>) -> Command {
    about_volume(VolumeCommand::Create { name: volume_name(text), size_bytes, from: from.map(label) })
}

fn create_snapshot(text: &str, volume: &str, ready: Option<u32>) -> Command {
    about_volume(VolumeCommand::CreateSnapshot { volume: volume_name(volume), name: label(text), ready })
}

fn with_volumes(text: &str, requests: VolumeRequests) -> CreateSandbox {
    CreateSandbox { volumes: Some(Box::new(requests)), ..create(text) }
}

fn with_home(text: &str) -> CreateSandbox {
    with_volumes(text, VolumeRequests { home: Some(OwnedVolume::default()), ..VolumeRequests::default() })
}

fn with_mount(text: &str, volume: &str, path: &str) -> CreateSandbox {
    let mounts = vec![MountRequest { volume: label(volume), path: path.into(), read_only: false }];
    with_volumes(text, VolumeRequests { mounts, ..VolumeRequests::default() })
}

fn recreated(create: CreateSandbox) -> CreateSandbox {
    CreateSandbox { failure_policy: FailurePolicy::AutoRecreate, ..create }
}

fn make(create: CreateSandbox) -> Command {
    Command::CreateSandbox(Box::new(create))
}

fn stop(text: &str) -> Command {
    Command::StopSandbox { target: by_name(text), grace: None }
}

fn start(text: &str) -> Command {
    Command::StartSandbox { target: by_name(text), wait: false, mode: None, queue: None }
}

fn fork(source: &str, new: &str) -> Command {
    fork_step(source, new, None)
}

fn fork_step(source: &str, new: &str, memory: Option<ForkMemory>) -> Command {
    let fork = Fork {
        files_only: None,
        image: None,
        name: label(new),
        request_id: "none".parse().unwrap(),
        memory,
        stopped: None,
        envs: None,
        ttl: None,
        wait: None,
        queue: None,
    };
    Command::ForkSandbox { target: by_name(source), fork: Box::new(fork) }
}

fn set_env(text: &str, key: &str, value: &str) -> Command {
    let envs =
        Some(Box::new(EnvChange { secrets: None, set: [(key, value)].into(), unset: vec!["OLD".into()] }));
    Command::UpdateSandbox {
        target: by_name(text),
        update: SandboxUpdate { envs, ..SandboxUpdate::default() },
    }
}

fn lose(id: &str) -> Command {
    Command::LoseAgent { agent: agent_id(id), incarnation: incarnation(1, 1) }
}

fn drain(id: &str, terminate: bool) -> Command {
    Command::DrainAgent {
        agent: agent_id(id),
        reason: String::new(),
        deadline: terminate.then_some(0),
        terminate,
    }
}

fn checkpoint(text: &str, time: Timestamp) -> Checkpoint {
    Checkpoint {
        name: text.into(),
        digest: "d1".into(),
        time,
        size_bytes: 5 * GIB,
        used_bytes: 9,
        uploaded_bytes: 3,
        vm_written: None,
    }
}

fn report(sandbox: &Sandbox, held: &Held, state: ReportedState) -> Command {
    let (agent, sandbox_id) = (held.agent.clone(), sandbox.id.clone());
    Command::Report(Report {
        agent,
        incarnation: incarnation(1, 1),
        sandbox_id,
        generation: held.generation,
        state,
    })
}

fn running() -> ReportedState {
    ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 }
}

/// What the agent of a pinned volume would offer now.
fn offer_of(volume: &Volume, checkpoint: Option<Checkpoint>) -> CheckpointOffer {
    let pin = volume.pin.as_ref().unwrap();
    CheckpointOffer {
        agent: pin.agent.clone(),
        volume: volume.id,
        pin: pin.since,
        attachment: pin.attachment,
        parent: volume.head.as_ref().map(|head| head.name.clone()),
        checkpoint,
        request: volume.open_request().unwrap_or_default(),
        is_final: volume.attached.is_none(),
        repaired: false,
        repair: None,
    }
}

/// The unmounted copy that the agent of a pinned volume has.
fn copy_of(world: &World, volume: &Volume) -> LocalCopy {
    LocalCopy {
        id: Uuid::from_u128(0xabcd_1234 << 96),
        volume: volume.id,
        name: volume.name.clone(),
        cluster: world.state.cluster().unwrap().id,
        pin: volume.pin.as_ref().unwrap().since,
        size_bytes: volume.size_bytes,
        matches: None,
        mounted: false,
    }
}

impl World {
    fn sandbox(&self, text: &str) -> Sandbox {
        self.state.sandbox_named(&name(text)).or(self.state.sandbox_leaving(&name(text))).unwrap().clone()
    }

    fn volume(&self, text: &str) -> Volume {
        self.state.volume_named(&volume_name(text)).unwrap().clone()
    }

    /// The phase of a sandbox and the agent of its current generation, such as "RUNNING a1".
    fn place_of(&self, text: &str) -> String {
        let sandbox = self.sandbox(text);
        format!("{} {}", sandbox.status.phase.as_str(), sandbox.holder().map_or("-", AgentId::as_str))
    }

    /// The agent reports on the oldest generation that the sandbox holds.
    fn hear(&mut self, text: &str, state: ReportedState) {
        let sandbox = self.sandbox(text);
        self.must(report(&sandbox, &sandbox.status.held[0], state));
    }

    fn launch(&mut self, create: CreateSandbox) {
        let text = create.spec.name.name.to_string();
        self.must(make(create));
        self.hear(&text, running());
    }

    /// The agent uploads a checkpoint with this name, which is final if the volume is detached.
    fn upload(&mut self, volume: &str, text: &str) {
        let offer = offer_of(&self.volume(volume), Some(checkpoint(text, self.now)));
        self.must(about_volume(VolumeCommand::Offer(offer)));
    }

    /// The agent of a suspended virtual machine saves it with this key, and uploads its volumes.
    fn save(&mut self, text: &str, key: &str) {
        self.hear(text, saved(key));
        let names: Vec<_> =
            self.state.volumes_of(&self.sandbox(text)).map(|volume| volume.name.short()).collect();
        for volume in names {
            self.upload(&volume, &format!("{volume}-{key}"));
        }
    }

    /// The key of the memory from which a sandbox continues.
    fn memory_of(&self, text: &str) -> Option<String> {
        self.state.saved_memory(&self.sandbox(text)).map(|memory| memory.key.clone())
    }

    /// The code and message of a command that must be rejected without any change.
    #[track_caller]
    fn rejects(&mut self, command: Command) -> String {
        let before = self.state.revision();
        let rejection = self.give(command).unwrap_err();
        assert_eq!(self.state.revision(), before);
        format!("{}: {rejection}", rejection.code())
    }

    fn explained(&mut self, text: &str) -> String {
        let Outcome::Explained(said) = self.must(Command::ExplainSandbox(by_name(text).sandbox)) else {
            panic!("not an explanation")
        };
        format!("{} {:?}", said.summary, said.advice)
    }
}
