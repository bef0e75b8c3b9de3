//! Volumes, stop, start and fork through the API of a whole node.

use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_proto::v1::{CopyAction, EventType, Phase};

use super::volume_agent::{DISK_BYTES, VolumeAgent, with_store};
use super::*;

pub(super) fn volume_ref(name: &str) -> v1::VolumeRef {
    v1::VolumeRef { name: name.into(), ..Default::default() }
}

pub(super) fn with_home(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { home: Some(v1::OwnedVolume::default()), ..create(name) }
}

pub(super) fn checkpoint(name: &str) -> v1::CheckpointVolumeRequest {
    v1::CheckpointVolumeRequest { r#ref: Some(volume_ref(name)), no_wait: false }
}

fn stop_request(name: &str) -> v1::StopSandboxRequest {
    v1::StopSandboxRequest { r#ref: Some(by_name(name)), ..Default::default() }
}

async fn until_phase(rig: &Rig, name: &str, phase: Phase) -> v1::Sandbox {
    let wait = v1::WaitSandboxRequest { r#ref: Some(by_name(name)), phases: vec![phase.into()] };
    rig.sandboxes().wait_sandbox(wait).await.unwrap().into_inner().sandbox.unwrap()
}

pub(super) async fn stop(rig: &Rig, name: &str) -> v1::Sandbox {
    rig.sandboxes().stop_sandbox(stop_request(name)).await.unwrap();
    until_phase(rig, name, Phase::Stopped).await
}

async fn get(rig: &Rig, name: &str) -> v1::Volume {
    let request = v1::GetVolumeRequest { r#ref: Some(volume_ref(name)), read: None };
    rig.volumes().get_volume(request).await.unwrap().into_inner().volume.unwrap()
}

async fn allocated(rig: &Rig) -> (u64, u64, u64) {
    let capacity = rig.fleet().get_capacity(v1::GetCapacityRequest::default()).await.unwrap().into_inner();
    let allocated = capacity.allocated.unwrap();
    assert_eq!(capacity.free.unwrap().disk_bytes, DISK_BYTES - allocated.disk_bytes);
    (allocated.slots, allocated.disk_bytes, capacity.agents[0].pinned_volumes)
}

async fn checkpoint_requests(rig: &Rig, volume: &str) -> usize {
    let types = vec![EventType::VolumeCheckpointRequested.into()];
    let filter = Some(v1::EventFilter { volume: volume.into(), types, ..Default::default() });
    let request = v1::ListEventsRequest { filter, ..Default::default() };
    rig.events().list_events(request).await.unwrap().into_inner().events.len()
}

fn invalid_fields<T: std::fmt::Debug>(response: Result<T, Status>) -> Vec<String> {
    let details = refused(response, Code::InvalidArgument, "INVALID").get_error_details();
    details.bad_request().unwrap().field_violations.iter().map(|found| found.field.clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_volume_is_created_attached_saved_and_deleted() {
    let store = tempfile::tempdir().unwrap();
    let (rig, mut agent) = with_store(store.path()).await;
    let mut volumes = rig.volumes();
    let data = v1::CreateVolumeRequest { request_id: "r1".into(), name: "data".into(), ..Default::default() };
    let created = volumes.create_volume(data.clone()).await.unwrap().into_inner().volume;
    assert_eq!(volumes.create_volume(data.clone()).await.unwrap().into_inner().volume, created);
    let other = v1::CreateVolumeRequest { request_id: "r2".into(), ..data.clone() };
    refused(volumes.create_volume(other).await, Code::AlreadyExists, "VOLUME_EXISTS");
    let bad = v1::CreateVolumeRequest { name: "No".into(), from_snapshot: "No".into(), ..Default::default() };
    assert_eq!(invalid_fields(volumes.create_volume(bad).await), ["name", "from_snapshot"]);

    let mounting = |name, volume: &str, path: &str| {
        let mount = v1::VolumeMount { volume: volume.into(), path: path.into(), ..Default::default() };
        v1::CreateSandboxRequest { volumes: vec![mount], ..create(name) }
    };
    let mut sandboxes = rig.sandboxes();
    assert_eq!(
        invalid_fields(sandboxes.create_sandbox(mounting("a", "data", "/proc")).await),
        ["volumes[0].path"]
    );
    assert_eq!(
        invalid_fields(sandboxes.create_sandbox(mounting("a", "b.home", "/b")).await),
        ["volumes[0].volume"]
    );
    sandboxes.create_sandbox(mounting("db", "data", "/data")).await.unwrap();
    assert_eq!(agent.until_create().await.volumes[0].path, "/data");
    let id = agent.until_assigned("data", |one| one.copy_expected).await.volume_id;
    let second = sandboxes.create_sandbox(mounting("web", "data", "/data")).await;
    let details = refused(second, Code::FailedPrecondition, "VOLUME_IN_USE").get_error_details();
    let metadata = &details.error_info().unwrap().metadata;
    assert_eq!((metadata["holder"].as_str(), metadata["holder_phase"].as_str()), ("db", "RUNNING"));
    assert_eq!(allocated(&rig).await, (1, 5 << 30, 1));

    assert_eq!(stop(&rig, "db").await.agent_id, "");
    let logs = v1::StreamLogsRequest { r#ref: Some(by_name("db")), ..Default::default() };
    refused(sandboxes.stream_logs(logs).await, Code::FailedPrecondition, "NOT_RUNNING");
    let transfer = Some(v1::Transfer { error: "connection refused".into(), ..Default::default() });
    agent.beat(2, vec![v1::VolumeActivity { id, used_bytes: Some(7), transfer, prepared_clones: 0 }]).await;
    let volume = get(&rig, "data").await;
    assert_eq!((volume.holder.as_str(), volume.used_bytes, volume.pinned), ("db", 7, true));
    let explain = v1::ExplainSandboxRequest { r#ref: Some(by_name("db")) };
    let explained = sandboxes.explain_sandbox(explain).await.unwrap().into_inner();
    assert!(explained.summary.contains("connection refused") && explained.since > 0, "{explained:?}");
    rig.until_metric("sandkeeper_volume_transfers_failing 1").await;

    let saved = agent.checkpoint("data").await;
    agent.until_order(CopyAction::Cache).await;
    let volume = get(&rig, "data").await;
    assert_eq!((volume.last_checkpoint.unwrap().name, volume.transfer), (saved.name, None));
    assert_eq!(allocated(&rig).await, (0, 0, 0));
    let resize = v1::ResizeVolumeRequest {
        r#ref: Some(volume_ref("data")),
        size_bytes: 6 << 30,
        ..Default::default()
    };
    assert_eq!(volumes.resize_volume(resize).await.unwrap().into_inner().volume.unwrap().size_bytes, 6 << 30);

    let delete = v1::DeleteVolumeRequest { r#ref: Some(volume_ref("data")), ..Default::default() };
    refused(volumes.delete_volume(delete.clone()).await, Code::FailedPrecondition, "VOLUME_IN_USE");
    let terminate = v1::TerminateSandboxRequest { r#ref: Some(by_name("db")), ..Default::default() };
    sandboxes.terminate_sandbox(terminate).await.unwrap();
    volumes.delete_volume(delete).await.unwrap();
    agent.until_order(CopyAction::Remove).await;
    refused(volumes.create_volume(data).await, Code::NotFound, "VOLUME_NOT_FOUND");
    rig.until_metric("sandkeeper_volume_checkpoints_total 1").await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_and_a_new_environment_keep_the_home() {
    let rig = Rig::start().await;
    let mut agent = VolumeAgent::connect(&rig).await;
    let creates = vec![v1::CreateSandboxRequest { request_id: String::new(), ..with_home("web") }];
    let batch = v1::BatchCreateSandboxesRequest { creates, ..Default::default() };
    let created = rig.sandboxes().batch_create_sandboxes(batch).await.unwrap().into_inner().sandboxes;
    assert_eq!(created[0].volumes[0].volume, "web.home");
    let first = agent.until_create().await;
    refused(
        rig.volumes().checkpoint_volume(checkpoint("web.home")).await,
        Code::FailedPrecondition,
        "NO_VOLUME_STORE",
    );

    stop(&rig, "web").await;
    let start = v1::StartSandboxRequest { r#ref: Some(by_name("web")), ..Default::default() };
    rig.sandboxes().start_sandbox(start).await.unwrap();
    let second = agent.until_create().await;
    until_phase(&rig, "web", Phase::Running).await;
    let update = v1::UpdateSandboxRequest {
        r#ref: Some(by_name("web")),
        update_mask: Some(FieldMask { paths: vec!["envs".into()] }),
        envs: BTreeMap::from([("MODE".into(), "new".into())]),
        ..Default::default()
    };
    rig.sandboxes().update_sandbox(update).await.unwrap();
    let third = agent.until_create().await;
    assert_eq!((third.generation, third.envs["MODE"].as_str()), (3, "new"));
    let [first, second, third] = [first, second, third].map(|mut create| create.volumes.remove(0));
    assert_eq!(first.volume_id, third.volume_id);
    assert!(first.attachment < second.attachment && second.attachment < third.attachment);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_and_forks_checkpoint_only_when_they_will_succeed() {
    let store = tempfile::tempdir().unwrap();
    let (rig, mut agent) = with_store(store.path()).await;
    let (mut sandboxes, mut volumes) = (rig.sandboxes(), rig.volumes());
    sandboxes.create_sandbox(with_home("web")).await.unwrap();
    until_phase(&rig, "web", Phase::Running).await;
    let fork = |name: &str| v1::ForkSandboxRequest {
        request_id: format!("fork-{name}"),
        r#ref: Some(by_name("web")),
        name: name.into(),
        ..Default::default()
    };
    refused(sandboxes.fork_sandbox(fork("web")).await, Code::AlreadyExists, "NAME_TAKEN");
    assert_eq!(checkpoint_requests(&rig, "web.home").await, 0);

    let (forked, data) = tokio::join!(sandboxes.fork_sandbox(fork("copy")), agent.checkpoint("web.home"));
    let again = sandboxes.fork_sandbox(fork("copy")).await.unwrap().into_inner().sandbox.unwrap();
    assert_eq!(again.sandbox_id, forked.unwrap().into_inner().sandbox.unwrap().sandbox_id);
    assert_eq!(agent.until_assigned("copy.home", |_| true).await.head.unwrap().name, data.name);

    let snapshot = |volume, ready| v1::CreateVolumeSnapshotRequest {
        volume: Some(volume_ref(volume)),
        name: "base".into(),
        ready,
        from_last_checkpoint: false,
    };
    let (created, data) = tokio::join!(
        volumes.create_volume_snapshot(snapshot("web.home", None)),
        agent.checkpoint("web.home")
    );
    assert_eq!(created.unwrap().into_inner().snapshot.unwrap().checkpoint.unwrap().name, data.name);
    assert!(
        volumes.create_volume_snapshot(snapshot("web.home", Some(2))).await.unwrap().into_inner().existed
    );
    let taken = volumes.create_volume_snapshot(snapshot("copy.home", None)).await;
    refused(taken, Code::AlreadyExists, "SNAPSHOT_EXISTS");
    assert_eq!(
        (checkpoint_requests(&rig, "web.home").await, checkpoint_requests(&rig, "copy.home").await),
        (2, 0)
    );

    let id = agent.until_plan(|plan| Some(plan.pools.first()?.snapshot_id.clone())).await;
    agent.beat(2, vec![v1::VolumeActivity { id, prepared_clones: 1, ..Default::default() }]).await;
    let listed = volumes.list_volume_snapshots(v1::ListVolumeSnapshotsRequest::default()).await.unwrap();
    let listed = &listed.get_ref().snapshots[0];
    assert_eq!((listed.prepared_clones, listed.wanted_clones), (1, 2));
    let delete = v1::DeleteVolumeSnapshotRequest { name: "base".into(), ..Default::default() };
    volumes.delete_volume_snapshot(delete).await.unwrap();
    agent.until_plan(|plan| plan.pools.is_empty().then_some(())).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_pin_ends_the_wait_and_its_copy_is_salvaged() {
    let store = tempfile::tempdir().unwrap();
    let (rig, mut agent) = with_store(store.path()).await;
    rig.sandboxes().create_sandbox(with_home("web")).await.unwrap();
    let assignment = agent.until_assigned("web.home", |one| one.copy_expected).await;
    stop(&rig, "web").await;
    let mut volumes = rig.volumes();
    let unpin = async {
        agent.until_assigned("web.home", |one| one.checkpoint_request != 0).await;
        let unpin = v1::UnpinVolumeRequest { r#ref: Some(volume_ref("web.home")), ..Default::default() };
        rig.volumes().unpin_volume(unpin).await.unwrap();
    };
    let (waited, ()) = tokio::join!(volumes.checkpoint_volume(checkpoint("web.home")), unpin);
    refused(waited, Code::FailedPrecondition, "PIN_BROKEN");

    let mut copy = agent.copy(&assignment);
    agent.send_inventory(vec![copy.clone()], Vec::new()).await;
    agent.until_order(CopyAction::Salvage).await;
    copy.salvaged = Some(agent.upload(&copy.copy_id, 1).await);
    agent.send_inventory(vec![copy], Vec::new()).await;
    agent.until_order(CopyAction::Remove).await;
    let listed = volumes.list_volume_snapshots(v1::ListVolumeSnapshotsRequest::default()).await.unwrap();
    let salvage = &listed.get_ref().snapshots[0];
    assert_eq!((salvage.salvaged_from.as_str(), salvage.uploading), ("a1", false));
    rig.until_metric("sandkeeper_volume_pins_broken_total 1").await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unacknowledged_plan_is_sent_again() {
    let rig = Rig::start().await;
    let mut agent = VolumeAgent::connect(&rig).await;
    let first = agent.until_plan(|plan| Some(plan.clone())).await;
    let repeated = loop {
        if let Down::VolumePlan(plan) = agent.next().await {
            break plan;
        }
    };
    assert_eq!(repeated, first);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_about_volumes_is_accepted_or_sent_before_cluster_version_5() {
    let store = tempfile::tempdir().unwrap();
    let rig = Rig::start_configured(|config| {
        config.max_cluster_version = 4;
        config.volume_store = Some(sandkeeper_store::StoreUrl::directory(store.path()).unwrap());
    })
    .await;
    let mut agent = VolumeAgent::connect(&rig).await;
    rig.sandboxes().create_sandbox(create("web")).await.unwrap();
    agent.until_create().await;
    assert_eq!(agent.plan, None);
    let data = v1::CreateVolumeRequest { name: "data".into(), ..Default::default() };
    let fork =
        v1::ForkSandboxRequest { r#ref: Some(by_name("web")), name: "copy".into(), ..Default::default() };
    for response in [
        rig.volumes().create_volume(data).await.map(drop),
        rig.sandboxes().create_sandbox(with_home("db")).await.map(drop),
        rig.sandboxes().stop_sandbox(stop_request("web")).await.map(drop),
        rig.sandboxes().fork_sandbox(fork).await.map(drop),
    ] {
        let status = refused(response, Code::FailedPrecondition, "FAILED_PRECONDITION");
        assert!(status.message().contains("needs cluster version 5"), "{status}");
    }

    let rig = rig.restart(|config| config.max_cluster_version = 5).await;
    rig.until_event(EventType::VolumeStoreConfigured).await;
    let mut agent = VolumeAgent::connect(&rig).await;
    agent.until_plan(|plan| (!plan.store_url.is_empty()).then_some(())).await;
    rig.sandboxes().create_sandbox(with_home("db")).await.unwrap();
    rig.stop().await;
}
