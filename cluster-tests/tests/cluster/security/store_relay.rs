//! An agent's certificate reaches only the objects of its own volumes. The tests play the agents.

use std::fs;

use cluster_tests::store_objects::files;
use cluster_tests::{Cluster, ClusterOptions, Raw, Security, VolumeOptions, eventually};
use sandkeeper_client::v1::agent_message::Body as Up;
use sandkeeper_client::v1::server_message::Body as Down;
use sandkeeper_client::{Code, v1};
use sandkeeper_proto::v1::store_relay_service_client::StoreRelayServiceClient;
use sandkeeper_statemachine::Capabilities;
use sandkeeper_store::{Label, Progress, Store, Target, Upload};
use tonic::Status;
use tonic::transport::Channel;
use uuid::Uuid;

use super::agent_identity::Session;

/// An agent with one volume, which has one checkpoint.
struct Agent {
    session: Session,
    term: u64,
    relay: StoreRelayServiceClient<Channel>,
    scope: v1::RelayScope,
    cluster_id: Uuid,
    volume: v1::VolumeAssignment,
}

impl Agent {
    async fn start(cluster: &Cluster, id: &str) -> Self {
        let (dialer, leader) = (cluster.dialer_of(&format!("agent/{id}")), cluster.wait_leader().await);
        let features = [Capabilities::HOST_PROGRAMS, Capabilities::VOLUMES].map(str::to_owned).into();
        let capabilities = v1::Capabilities { features, runtime_classes: Vec::new() };
        let node = Raw::dialed(&cluster.nodes[leader].api, &dialer);
        let (mut session, term) =
            Session::open_with(&node, id, Some(capabilities)).await.unwrap().into_inner().registered().await;
        session.until(|body| matches!(body, Down::VolumePlan(plan) if !plan.store_url.is_empty())).await;
        cluster.cli(&format!("create {id} --pool {id} --home --home-size 32MiB --mode fast -- true")).await;
        let prefix = cluster_tests::store_objects::prefix(&cluster.store_dir(), cluster).await;
        let store_url = cluster.store_url().unwrap();
        let mut agent = Self {
            session,
            term,
            // A follower, if there is one.
            relay: StoreRelayServiceClient::new(cluster.channel((leader + 1) % cluster.nodes.len(), &dialer)),
            scope: v1::RelayScope { agent_id: id.to_owned(), store_url, ..Default::default() },
            cluster_id: prefix.file_name().unwrap().to_str().unwrap().parse().unwrap(),
            volume: v1::VolumeAssignment::default(),
        };
        agent.until_assigned(|_| true).await;
        let first = agent.upload(cluster).await;
        agent.offer(first).await;
        agent.until_assigned(|volume| volume.head.is_some()).await;
        agent.use_checkpoint(&agent.head());
        agent
    }

    async fn until_plan(&mut self, wanted: impl Fn(&v1::VolumePlan) -> bool) -> v1::VolumePlan {
        let message = self.session.until(|body| matches!(body, Down::VolumePlan(plan) if wanted(plan))).await;
        let Some(Down::VolumePlan(plan)) = message.body else { unreachable!() };
        plan
    }

    async fn until_assigned(&mut self, wanted: impl Fn(&v1::VolumeAssignment) -> bool) {
        self.volume =
            self.until_plan(|plan| plan.assignments.iter().any(&wanted)).await.assignments.remove(0);
    }

    fn head(&self) -> v1::Checkpoint {
        self.volume.head.clone().unwrap()
    }

    fn use_checkpoint(&mut self, checkpoint: &v1::Checkpoint) {
        self.scope.checkpoint.clone_from(&checkpoint.name);
        self.scope.digest.clone_from(&checkpoint.digest);
    }

    /// Writes the next checkpoint straight into the store.
    async fn upload(&self, cluster: &Cluster) -> v1::Checkpoint {
        let image = cluster.folder().join("image");
        fs::write(&image, Uuid::new_v4().as_bytes().repeat(1_024)).unwrap();
        let store = Store::open(&self.scope.store_url.parse().unwrap()).await.unwrap();
        let volume: Uuid = self.volume.volume_id.parse().unwrap();
        let target = Target { cluster: self.cluster_id, owner: volume, sequence: self.volume.next_sequence };
        let (namespace, name) = (self.volume.namespace.clone(), self.volume.name.clone());
        let label = Label { volume, namespace, name, time: 1, used_bytes: 1, vm_written: false };
        let mut upload = Upload::new(target, image, None).with_label(label);
        let stored = store.upload(&mut upload, &Progress::default()).await.unwrap().unwrap().reference;
        v1::Checkpoint { name: stored.name, digest: stored.digest, ..Default::default() }
    }

    async fn report(&self, inventory: v1::VolumeInventory) {
        self.session.send(Up::VolumeInventory(v1::VolumeInventory { term: self.term, ..inventory })).await;
    }

    async fn offer(&self, checkpoint: v1::Checkpoint) {
        let offer = v1::CheckpointOffer {
            volume_id: self.volume.volume_id.clone(),
            pin: self.volume.pin,
            attachment: self.volume.attachment,
            parent: self.volume.head.clone().unwrap_or_default().name,
            checkpoint: Some(checkpoint),
            ..Default::default()
        };
        self.report(v1::VolumeInventory { offers: vec![offer], ..Default::default() }).await;
    }

    /// A name in an upload of `owner`.
    fn name_in(&self, owner: &str, sequence: u64, file: &str) -> String {
        format!("clusters/{}/volumes/{owner}/{sequence}-00000000000000aa/{file}", self.cluster_id)
    }

    async fn read(&self, name: &str, length: u64) -> Result<Vec<u8>, Status> {
        let request = v1::ReadObjectRequest {
            scope: Some(self.scope.clone()),
            name: name.to_owned(),
            offset: 0,
            length,
        };
        let mut messages = self.relay.clone().read_object(request).await?.into_inner();
        Ok(messages.message().await?.unwrap().data.to_vec())
    }

    async fn stat(&self, names: Vec<String>) -> Result<usize, Status> {
        let request = v1::StatObjectsRequest { scope: Some(self.scope.clone()), names };
        Ok(self.relay.clone().stat_objects(request).await?.into_inner().sizes.len())
    }

    async fn create(&self, name: &str, data: &[u8]) -> Result<(), Status> {
        self.create_sized(name, data, data.len() as u64).await
    }

    async fn create_sized(&self, name: &str, data: &[u8], size_bytes: u64) -> Result<(), Status> {
        let (scope, name) = (Some(self.scope.clone()), name.to_owned());
        let request = v1::CreateObjectRequest { scope, name, size_bytes, data: data.to_vec().into() };
        self.relay.clone().create_object(tokio_stream::iter([request])).await.map(drop)
    }
}

const PACK: &str = "00000000000000bb.pack";

async fn start(nodes: usize) -> (Cluster, Agent, Agent) {
    let cluster = Cluster::start_with(ClusterOptions {
        nodes,
        agents: 0,
        // These agents send few heartbeats.
        server_flags: vec!["--lost-after=10m".to_owned()],
        security: Security::Secured,
        volumes: Some(VolumeOptions::default()),
        ..Default::default()
    })
    .await;
    let own = Box::pin(Agent::start(&cluster, "own")).await;
    let other = Box::pin(Agent::start(&cluster, "other")).await;
    (cluster, own, other)
}

/// The names and contents of a checkpoint's pack, label and manifest.
fn objects(cluster: &Cluster, checkpoint: &v1::Checkpoint) -> [(String, Vec<u8>); 3] {
    let (root, directory) = (cluster.store_dir(), checkpoint.name.trim_end_matches("manifest"));
    let found = files(&root.join(directory)).into_iter().map(|file| {
        let name = format!("{directory}{}", file.file_name().unwrap().display());
        let data = fs::read(root.join(&name)).unwrap();
        (name, data)
    });
    found.collect::<Vec<_>>().try_into().unwrap()
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>, why: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == Code::PermissionDenied && status.message().contains(why), "{status:?}");
}

async fn wait_logged(cluster: &Cluster, text: &str) {
    eventually(&format!("the node logs {text:?}"), || async {
        let log = cluster.log_of(0);
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_neither_reads_nor_replaces_the_objects_of_another_volume() {
    let (cluster, mut own, other) = Box::pin(start(3)).await;
    let foreign = objects(&cluster, &other.head());
    for checkpoint in [other.head(), v1::Checkpoint { name: own.head().name, ..other.head() }, own.head()] {
        own.use_checkpoint(&checkpoint);
        for (name, _) in &foreign {
            assert_denied(own.read(name, 8).await, "may read");
            assert_denied(own.stat(vec![name.clone()]).await, "may read");
            assert_denied(own.create(name, b"new").await, "open upload");
        }
    }
    assert_denied(own.create(&own.name_in(&other.volume.volume_id, 2, PACK), b"new").await, "open upload");
    for name in ["sandkeeper-volume-store", "../n0.log", &format!("clusters/{}/garbage/1-0", own.cluster_id)]
    {
        assert_denied(own.read(name, 8).await, "only the objects of volumes");
        assert_denied(own.create(name, b"new").await, "only the objects of volumes");
    }

    // Its own checkpoint is readable, and closed.
    let [pack, label, manifest] = objects(&cluster, &own.head());
    for (name, data) in [&pack, &manifest] {
        assert_eq!(own.read(name, data.len() as u64).await.unwrap(), *data);
        assert_denied(own.create(name, b"new").await, "open upload");
    }
    let next = |file| own.name_in(&own.volume.volume_id, 2, file);
    assert_denied(own.create(&next("manifest"), &foreign[2].1).await, &foreign[0].0);
    assert_denied(own.create(&next("label"), &foreign[1].1).await, "not a label");
    for (file, (_, data)) in [(PACK, &pack), (PACK, &pack), ("label", &label), ("manifest", &manifest)] {
        own.create(&next(file), data).await.unwrap();
    }
    assert_denied(own.create(&next(PACK), &vec![0; pack.1.len()]).await, "cannot be replaced");
    let contested = next("00000000000000cc.pack");
    let (first, second) = tokio::join!(own.create(&contested, b"first"), own.create(&contested, b"second"));
    assert_ne!(first.is_ok(), second.is_ok());

    assert_eq!(own.stat(vec![next(PACK); 1_024]).await.unwrap(), 1);
    assert_eq!(own.stat(vec![next(PACK); 1_025]).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(own.create(&next("manifest"), b"new").await.unwrap_err().code(), Code::InvalidArgument);
    for size in [0, 2, 4, (32 << 20) + 1] {
        assert_eq!(
            own.create_sized(&next(PACK), b"new", size).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }
    assert_eq!(own.read(&pack.0, 32 << 20).await.unwrap_err().code(), Code::DataLoss);

    own.scope.clone_from(&other.scope);
    assert_denied(own.read(&foreign[0].0, 8).await, "not valid for agent other");
    assert_eq!(objects(&cluster, &other.head()), foreign);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_report_gives_an_agent_the_data_of_another_volume() {
    let (cluster, mut own, other) = Box::pin(start(1)).await;
    let (head, foreign) = (own.head(), other.head());
    own.offer(foreign.clone()).await;
    wait_logged(&cluster, "is not named as its upload").await;

    // A report of damage yields an order to repair, but no rights.
    cluster.cli("volume snapshot create base --volume other.home --from-last-checkpoint").await;
    let damage = vec![v1::DamageReport { checkpoint: foreign.name.clone(), reason: "untrue".to_owned() }];
    own.report(v1::VolumeInventory { damage, ..Default::default() }).await;
    let repair_id = own.until_plan(|plan| !plan.repairs.is_empty()).await.repairs.remove(0).repair_id;
    own.use_checkpoint(&foreign);
    assert_denied(own.read(&foreign.name, 8).await, "may read");
    assert_denied(own.create(&own.name_in(&repair_id, 1, PACK), b"new").await, "open upload");

    // A broken pin ends the agent's rights, and lets it salvage a copy.
    let v1::VolumeAssignment { volume_id, namespace, name, pin, attachment, .. } = own.volume.clone();
    cluster.cli("stop own").await;
    let message = own.session.until(|body| matches!(body, Down::Terminate(_))).await;
    let Some(Down::Terminate(command)) = message.body else { unreachable!() };
    let state = v1::SandboxState::Absent.into();
    let reports = vec![v1::SandboxReport {
        sandbox_id: command.sandbox_id,
        generation: 1,
        state,
        ..Default::default()
    }];
    own.session
        .send(Up::Reports(v1::SandboxReports {
            term: own.term,
            processed_sequence: message.sequence,
            reports,
        }))
        .await;
    own.until_assigned(|volume| volume.detached).await;
    assert_eq!(own.head(), head);
    let kind = v1::CopyFaultKind::Stale.into();
    let faults = vec![v1::CopyFault { volume_id: volume_id.clone(), pin, attachment, kind }];
    own.report(v1::VolumeInventory { faults, ..Default::default() }).await;
    own.until_plan(|plan| plan.assignments.is_empty()).await;
    own.use_checkpoint(&head);
    assert_denied(own.read(&head.name, 8).await, "may read");
    assert_denied(own.create(&own.name_in(&volume_id, 2, PACK), b"new").await, "open upload");

    // Only the store knows the id of a deleted volume.
    let [deleted, unused] = [Uuid::new_v4(), Uuid::new_v4()].map(|id| id.to_string());
    let leftover = cluster.store_dir().join(own.name_in(&deleted, 1, PACK));
    fs::create_dir_all(leftover.parent().unwrap()).unwrap();
    fs::write(leftover, "data").unwrap();
    let cluster_id = own.cluster_id.to_string();
    let copy = v1::VolumeCopy { volume_id, namespace, name, cluster_id, pin, ..Default::default() };
    let with_copy = |id: &str| v1::VolumeInventory {
        copies: vec![v1::VolumeCopy { copy_id: id.to_owned(), ..copy.clone() }],
        ..Default::default()
    };
    for id in [&other.volume.volume_id, &repair_id, &deleted] {
        own.report(with_copy(id)).await;
        wait_logged(&cluster, &format!("cannot salvage copy {id}")).await;
        assert_denied(own.create(&own.name_in(id, 1, PACK), b"new").await, "open upload");
    }
    let mut misplaced = with_copy(&Uuid::new_v4().to_string());
    "elsewhere".clone_into(&mut misplaced.copies[0].namespace);
    own.report(misplaced).await;
    wait_logged(&cluster, "its volume is in another namespace").await;
    own.report(with_copy(&unused)).await;
    own.until_plan(|plan| plan.orders.iter().any(|order| order.action() == v1::CopyAction::Salvage)).await;
    own.create(&own.name_in(&unused, 1, PACK), b"new").await.unwrap();
    assert_denied(other.create(&own.name_in(&unused, 1, PACK), b"new").await, "open upload");
    let (mut claim, name) = (with_copy(&unused), own.name_in(&unused, 1, "manifest"));
    claim.copies[0].salvaged = Some(v1::Checkpoint { name: name.clone(), ..foreign });
    own.report(claim).await;
    wait_logged(&cluster, &format!("{name} is missing")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_is_recorded_although_the_leader_cannot_read_its_manifest() {
    let (cluster, mut own, _other) = Box::pin(start(1)).await;
    let lost = own.upload(&cluster).await;
    fs::remove_file(cluster.store_dir().join(&lost.name)).unwrap();
    own.offer(lost.clone()).await;
    own.until_assigned(|volume| volume.next_sequence == 3).await;
    assert_eq!(own.head().name, lost.name);

    let next = own.upload(&cluster).await;
    fs::rename(cluster.store_dir(), cluster.store_dir().with_extension("away")).unwrap();
    own.offer(next.clone()).await;
    own.until_assigned(|volume| volume.next_sequence == 4).await;
    assert_eq!(own.head().name, next.name);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_with_the_digest_of_another_volume_gives_no_right_to_its_packs() {
    let (cluster, mut own, other) = Box::pin(start(1)).await;
    let [(pack, _), ..] = objects(&cluster, &other.head());
    other.read(&pack, 8).await.unwrap();
    own.offer(v1::Checkpoint { digest: other.head().digest, ..own.upload(&cluster).await }).await;
    own.until_assigned(|volume| volume.next_sequence == 3).await;

    own.use_checkpoint(&own.head());
    assert_eq!(own.read(&pack, 8).await.unwrap_err().code(), Code::DataLoss);
    own.use_checkpoint(&other.head());
    assert_denied(own.read(&pack, 8).await, "may read");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_is_limited_by_the_size_of_its_image() {
    let (cluster, mut own, other) = Box::pin(start(1)).await;
    cluster.cli("volume snapshot create base --volume other.home --from-last-checkpoint --ready 1").await;
    let damage = vec![v1::DamageReport { checkpoint: other.head().name, reason: "untrue".to_owned() }];
    own.report(v1::VolumeInventory { damage, ..Default::default() }).await;
    let repair = own.until_plan(|plan| !plan.repairs.is_empty()).await.repairs.remove(0).repair_id;
    own.use_checkpoint(&other.head());

    // That checkpoint was offered with a size of 0, which leaves its repair 4 MiB. The volume has 32 MiB.
    let data = vec![1; 256 << 10];
    for number in 1..=16 {
        let pack = format!("{number:016x}.pack");
        own.create(&own.name_in(&repair, 1, &pack), &data).await.unwrap();
        own.create(&own.name_in(&own.volume.volume_id, 2, &pack), &data).await.unwrap();
    }
    assert_denied(own.create(&own.name_in(&repair, 1, PACK), b"new").await, "reached its limit");
    own.create(&own.name_in(&own.volume.volume_id, 2, PACK), b"new").await.unwrap();
}
