//! An agent with the volume capability, whose inventory and status each test writes. Its checkpoints are real.

use std::path::Path;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_statemachine::Capabilities;
use sandkeeper_store::{Progress, Store, StoreUrl, Target, Upload};
use tokio::sync::mpsc;
use tokio::time::timeout;
use uuid::Uuid;

use super::rig::Rig;
use super::{LONG, agent};

pub(super) const DISK_BYTES: u64 = 100 << 30;

pub(super) struct VolumeAgent {
    up: mpsc::Sender<v1::AgentMessage>,
    received: mpsc::UnboundedReceiver<v1::ServerMessage>,
    pub(super) cluster: Uuid,
    /// The newest plan that the test has read, with its term and sequence.
    pub(super) plan: Option<(v1::VolumePlan, u64, u64)>,
}

impl VolumeAgent {
    /// Returns once the agent is registered.
    pub(super) async fn connect(rig: &Rig) -> Self {
        let mut hello = agent::hello(10);
        let features = [Capabilities::HOST_PROGRAMS, Capabilities::VOLUMES].map(str::to_owned).into();
        hello.capabilities = Some(v1::Capabilities { features, runtime_classes: Vec::new() });
        hello.capacity.get_or_insert_default().disk_bytes = DISK_BYTES;
        let (channel, (seen, received)) = (mpsc::channel(64), mpsc::unbounded_channel());
        let mut this = Self { up: channel.0.clone(), received, cluster: Uuid::nil(), plan: None };
        let observe = move |message: &v1::ServerMessage| drop(seen.send(message.clone()));
        tokio::spawn(agent::run_observed(rig.agents(), hello, channel, observe));
        while !matches!(this.next().await, Down::InventoryRequest(_)) {}
        this
    }

    /// The next message.
    pub(super) async fn next(&mut self) -> Down {
        let message = timeout(LONG, self.received.recv()).await.expect("no message has come").unwrap();
        match message.body.as_ref().unwrap() {
            Down::Welcome(welcome) => self.cluster = welcome.cluster_id.parse().unwrap(),
            Down::VolumePlan(plan) => self.plan = Some((plan.clone(), message.term, message.sequence)),
            _ => {}
        }
        message.body.unwrap()
    }

    /// Waits for a plan in which `find` finds something.
    pub(super) async fn until_plan<T>(&mut self, find: impl Fn(&v1::VolumePlan) -> Option<T>) -> T {
        loop {
            if let Some(found) = self.plan.as_ref().and_then(|(plan, ..)| find(plan)) {
                return found;
            }
            self.next().await;
        }
    }

    /// Waits for an assignment of this volume that satisfies `wanted`.
    pub(super) async fn until_assigned(
        &mut self,
        name: &str,
        wanted: impl Fn(&v1::VolumeAssignment) -> bool,
    ) -> v1::VolumeAssignment {
        self.until_plan(|plan| plan.assignments.iter().find(|one| one.name == name && wanted(one)).cloned())
            .await
    }

    /// Waits for a create, and checks that its volumes were assigned before.
    pub(super) async fn until_create(&mut self) -> v1::CreateCommand {
        loop {
            let Down::Create(create) = self.next().await else { continue };
            for volume in &create.volumes {
                let mut assigned = self.plan.iter().flat_map(|(plan, ..)| &plan.assignments);
                let assignment = assigned.find(|one| one.volume_id == volume.volume_id).unwrap();
                assert_eq!((assignment.attachment, assignment.detached), (volume.attachment, false));
            }
            return create;
        }
    }

    pub(super) async fn send_inventory(&self, copies: Vec<v1::VolumeCopy>, offers: Vec<v1::CheckpointOffer>) {
        let (_, term, plan_sequence) = *self.plan.as_ref().unwrap();
        self.send(Up::VolumeInventory(v1::VolumeInventory {
            term,
            plan_sequence,
            copies,
            offers,
            ..Default::default()
        }))
        .await;
    }

    /// Sends a heartbeat, and waits until the node has processed it.
    pub(super) async fn beat(&mut self, number: u64, activities: Vec<v1::VolumeActivity>) {
        let volumes = Some(v1::VolumeStatus { activities, store_error: None });
        self.send(Up::Heartbeat(v1::Heartbeat { number, volumes, ..Default::default() })).await;
        while self.next().await != Down::HeartbeatAck(v1::HeartbeatAck { number }) {}
    }

    async fn send(&self, body: Up) {
        self.up.send(v1::AgentMessage { body: Some(body) }).await.unwrap();
    }

    /// The copy of an assigned volume, while it is not mounted.
    pub(super) fn copy(&self, assignment: &v1::VolumeAssignment) -> v1::VolumeCopy {
        v1::VolumeCopy {
            copy_id: Uuid::new_v4().to_string(),
            volume_id: assignment.volume_id.clone(),
            namespace: assignment.namespace.clone(),
            name: assignment.name.clone(),
            cluster_id: self.cluster.to_string(),
            pin: assignment.pin,
            size_bytes: assignment.size_bytes,
            ..Default::default()
        }
    }

    /// Uploads a small image with new content to the store in the plan.
    pub(super) async fn upload(&self, owner: &str, sequence: u64) -> v1::Checkpoint {
        let image = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&image, Uuid::new_v4().as_bytes().repeat(65_536)).unwrap();
        let store = Store::open(&self.plan.as_ref().unwrap().0.store_url.parse().unwrap()).await.unwrap();
        let target = Target { cluster: self.cluster, owner: owner.parse().unwrap(), sequence };
        let uploaded = store.upload(&mut Upload::new(target, image.path(), None), &Progress::default()).await;
        let uploaded = uploaded.unwrap().unwrap();
        let (name, digest) = (uploaded.reference.name, uploaded.reference.digest);
        v1::Checkpoint { name, digest, size_bytes: uploaded.size, used_bytes: 4_096, ..Default::default() }
    }

    /// Waits until a checkpoint of the volume is requested or its attachment has ended. Then uploads and offers one.
    pub(super) async fn checkpoint(&mut self, name: &str) -> v1::Checkpoint {
        let assignment = self.until_assigned(name, |one| one.checkpoint_request != 0 || one.detached).await;
        let checkpoint = self.upload(&assignment.volume_id, assignment.next_sequence).await;
        let copy = v1::VolumeCopy { matches: checkpoint.name.clone(), ..self.copy(&assignment) };
        let offer = v1::CheckpointOffer {
            volume_id: assignment.volume_id.clone(),
            pin: assignment.pin,
            attachment: assignment.attachment,
            parent: assignment.head.as_ref().map_or_default(|head| head.name.clone()),
            checkpoint: Some(checkpoint.clone()),
            checkpoint_request: assignment.checkpoint_request,
            is_final: assignment.detached,
            repaired: false,
            repair_id: assignment.repair_id.clone(),
        };
        self.send_inventory(vec![copy], vec![offer]).await;
        self.until_plan(|plan| (!plan.assignments.contains(&assignment)).then_some(())).await;
        checkpoint
    }

    /// Waits until the plan has exactly one order, with this action.
    pub(super) async fn until_order(&mut self, action: v1::CopyAction) {
        self.until_plan(|plan| plan.orders.iter().map(v1::CopyOrder::action).eq([action]).then_some(()))
            .await;
    }
}

/// A node with a store in `directory` that it collects continuously, and an agent that has received its first plan.
pub(super) async fn with_store(directory: &Path) -> (Rig, VolumeAgent) {
    let rig = Rig::start_configured(|config| {
        config.volume_store = Some(StoreUrl::directory(directory).unwrap());
        config.volume_gc_interval = std::time::Duration::from_millis(100);
        config.volume_retention = std::time::Duration::from_millis(1);
    })
    .await;
    let mut agent = VolumeAgent::connect(&rig).await;
    agent.until_plan(|plan| (!plan.store_url.is_empty()).then_some(())).await;
    (rig, agent)
}
