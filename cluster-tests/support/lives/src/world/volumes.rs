//! Volumes in the test world.

use sandkeeper_statemachine::{
    Actor, AgentSpec, Capabilities, Checkpoint, CheckpointOffer, Command, Label, Outcome, ReportedState,
    SandboxId, SandboxRef, Target, VOLUMES_SINCE, Volume, VolumeCommand, VolumeName,
};
use uuid::Uuid;

use super::{World, agent, with_home};

impl World {
    /// Like [`Self::with_agent`], with a volume store and 100 GiB of disk on the agent.
    pub fn with_volumes() -> Self {
        let mut world = Self::with_agent();
        world.run(Command::UpgradeCluster { version: VOLUMES_SINCE }, Actor::Leader);
        let features = vec![Capabilities::HOST_PROGRAMS, Capabilities::VOLUMES];
        let spec = AgentSpec {
            disk_bytes: Some(100 << 30),
            capabilities: Some(Capabilities::new(features, Vec::new())),
            ..(*world.state.agent(&agent()).unwrap().spec).clone()
        };
        world.run(Command::RegisterAgent(Box::new(spec)), Actor::Agent(agent()));
        world.run_volume(VolumeCommand::ConfigureStore { url: "s3://bucket".into() });
        world
    }

    pub fn volume_name(name: &str) -> VolumeName {
        VolumeName::parse(Label::default_name(), name).unwrap()
    }

    /// The name of a manifest in the store.
    pub fn manifest(cluster: Uuid, owner: Uuid, sequence: u64) -> String {
        format!("clusters/{cluster}/volumes/{owner}/{sequence}-00000000000000ab/manifest")
    }

    pub fn run_volume(&mut self, command: VolumeCommand) -> Outcome {
        self.run(Command::Volume(Box::new(command)), Actor::Client("test".into()))
    }

    pub fn volume(&self, name: &VolumeName) -> &Volume {
        self.state.volume_named(name).unwrap()
    }

    /// Creates a sandbox with a home, and reports it as running.
    pub fn run_with_home(&mut self, name: &str) -> (SandboxId, VolumeName) {
        let (id, _) = self.create_with(name, with_home);
        self.report(&id, ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 });
        (id, Self::volume_name(&format!("{name}.home")))
    }

    /// Stops a sandbox, and reports it as gone from its agent.
    pub fn stop(&mut self, id: &SandboxId) {
        let sandbox = SandboxRef::Id { namespace: Label::default_name(), id: id.clone() };
        let target = Target { sandbox, expected_revision: None };
        self.run(Command::StopSandbox { target, grace: None }, Actor::Client("test".into()));
        self.report(id, ReportedState::Absent);
    }

    /// The offer that the agent would make now for a pinned volume that has changed.
    pub fn offer(&self, name: &VolumeName, is_final: bool) -> CheckpointOffer {
        let volume = self.volume(name);
        let pin = volume.pin.as_ref().unwrap();
        let checkpoint = Checkpoint {
            name: Self::manifest(self.state.cluster().unwrap().id, volume.id, volume.checkpoints + 1),
            digest: "ab".repeat(32),
            time: self.state.last_time(),
            size_bytes: volume.size_bytes,
            used_bytes: 4_096,
            uploaded_bytes: 100,
            vm_written: None,
        };
        CheckpointOffer {
            repaired: false,
            repair: None,
            agent: agent(),
            volume: volume.id,
            pin: pin.since,
            attachment: pin.attachment,
            parent: volume.head.as_ref().map(|head| head.name.clone()),
            checkpoint: Some(checkpoint),
            request: volume.open_request().unwrap_or_default(),
            is_final,
        }
    }

    /// Records a new checkpoint.
    pub fn checkpoint(&mut self, name: &VolumeName, is_final: bool) {
        self.run_volume(VolumeCommand::Offer(self.offer(name, is_final)));
    }
}
