//! The volume protocol between a simulated agent and control nodes that the test plays.

use sandkeeper_agent::AgentError;
use sandkeeper_agent::config::StoreAccess;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_proto::v1::{self, RefusalKind, SandboxState};

use crate::support::{Agent, Node, Session, create, simulated, soon};

const VOLUME: &str = "5b0c2c2e-3b0a-4e0e-8d5e-0b8f6c1d2e3f";

fn plan(detached: bool) -> Down {
    let assignment = v1::VolumeAssignment {
        volume_id: VOLUME.to_owned(),
        kind: v1::VolumeKind::Named.into(),
        size_bytes: 64 << 20,
        pin: 1,
        attachment: 1,
        detached,
        next_sequence: 1,
        ..v1::VolumeAssignment::default()
    };
    let plan = v1::VolumePlan {
        checkpoint_interval_millis: 60_000,
        assignments: vec![assignment],
        ..v1::VolumePlan::default()
    };
    Down::VolumePlan(plan)
}

fn create_with_volume(id: &str, path: &str) -> Down {
    let volume = v1::AttachedVolume {
        volume_id: VOLUME.to_owned(),
        attachment: 1,
        kind: v1::VolumeKind::Named.into(),
        path: path.to_owned(),
        read_only: false,
    };
    Down::Create(v1::CreateCommand { volumes: vec![volume], ..create(id, &["x"]) })
}

/// The next volume inventory that satisfies `wanted`.
async fn inventory(
    session: &mut Session,
    wanted: impl Fn(&v1::VolumeInventory) -> bool,
) -> v1::VolumeInventory {
    let found = async {
        loop {
            match session.hear().await {
                Up::VolumeInventory(inventory) if wanted(&inventory) => return inventory,
                _ => {}
            }
        }
    };
    soon("a volume inventory", found).await
}

fn is_mounted(inventory: &v1::VolumeInventory) -> bool {
    inventory.copies.iter().any(|copy| copy.mounted)
}

#[tokio::test]
async fn the_inventory_follows_each_plan_and_change_in_the_session_of_the_plan() {
    let dir = tempfile::tempdir().unwrap();
    let (mut a, mut b) = (Node::start("a").await, Node::start("b").await);
    let mut config = simulated(dir.path(), &[a.address, b.address]);
    config.volumes.disk_bytes = Some(1 << 30);
    let agent = Agent::start(config);
    let (mut first, mut second) = (a.welcome().await, b.welcome().await);
    assert_eq!(first.hello.capacity.unwrap().disk_bytes, 1 << 30);
    assert_eq!(second.heartbeat().await.volumes, Some(v1::VolumeStatus::default()));
    assert_eq!(second.heartbeat().await.volumes, None, "an unchanged status is not repeated");

    first.lead(1);
    let sequence = first.command(plan(false)).await;
    let answer = inventory(&mut first, |_| true).await;
    assert_eq!((answer.term, answer.plan_sequence), (1, sequence));
    first.command(create_with_volume("s1", "/data")).await;
    assert_eq!(inventory(&mut first, is_mounted).await.plan_sequence, sequence);
    let has_volume =
        |status: v1::VolumeStatus| status.activities.iter().any(|activity| activity.id == VOLUME);
    soon("a follower gets the status", async {
        while !second.heartbeat().await.volumes.is_some_and(has_volume) {}
    })
    .await;

    // A leader that has sent no plan gets no inventory, and the old leader's plans are refused.
    second.lead(2);
    second.terminate("s1").await;
    loop {
        match second.hear().await {
            Up::Reports(news) if news.reports.iter().any(|report| report.state() == SandboxState::Absent) => {
                break;
            }
            other => assert!(matches!(other, Up::Reports(_)), "{other:?}"),
        }
    }
    first.command(plan(false)).await;
    assert_eq!(first.refusal().await.kind(), RefusalKind::StaleTerm);
    let sequence = second.command(plan(true)).await;
    let Up::VolumeInventory(answer) = second.hear().await else { panic!("the plan is not answered") };
    assert_eq!((answer.term, answer.plan_sequence), (2, sequence));
    if is_mounted(&answer) {
        inventory(&mut second, |inventory| !is_mounted(inventory)).await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn a_start_that_waits_for_a_volume_ends_with_a_terminate_or_its_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let agent = Agent::start(simulated(dir.path(), &[node.address]));
    let mut leader = node.welcome().await;
    leader.lead(1);
    // Without a plan, a mount waits.
    leader.command(create_with_volume("s1", "/data")).await;
    leader.report("s1", SandboxState::Creating).await;
    let (_, progress) = leader.report("s1", SandboxState::Creating).await;
    assert!(progress.reason.starts_with("the volume at /data: "), "{}", progress.reason);
    leader.terminate("s1").await;
    leader.report("s1", SandboxState::Absent).await;

    let Down::Create(create) = create_with_volume("s2", "/data") else { unreachable!() };
    let start_timeout = Some(prost_types::Duration { seconds: 0, nanos: 50_000_000 });
    leader.command(Down::Create(v1::CreateCommand { start_timeout, ..create })).await;
    let (_, report) = leader.report("s2", SandboxState::Failed).await;
    assert!(report.reason.ends_with("while waiting for the volume at /data"), "{}", report.reason);

    leader.command(create_with_volume("s3", "/proc/sys")).await;
    assert!(leader.refusal().await.reason.contains("mount path \"/proc/sys\" is invalid"));
    agent.stop().await;
}

#[tokio::test]
async fn an_invalid_store_url_stops_the_agent_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("a").await;
    let mut config = simulated(dir.path(), &[node.address]);
    config.volumes.store_url = Some("gopher://volumes".to_owned());
    let result = Agent::start(config).result().await;
    assert!(
        matches!(&result, Err(AgentError::Config(reason)) if reason.starts_with("--volume-store")),
        "{result:?}"
    );
}

#[tokio::test]
async fn the_relay_needs_a_node_that_serves_it_and_no_url_of_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start("a").await;
    let mut config = simulated(dir.path(), &[node.address]);
    config.volumes.store_access = StoreAccess::Relay;
    let agent = Agent::start(config.clone());
    let mut leader = node.session().await;
    leader.welcome("0a6f1c52-7d1e-4b53-9c0a-2f4e8d7b6a19", "a").await;
    leader.lead(1);
    let store_url = format!("file://{}/store", dir.path().display());
    leader
        .command(Down::VolumePlan(v1::VolumePlan { store_url: store_url.clone(), ..Default::default() }))
        .await;
    inventory(&mut leader, |_| true).await;
    let is_explained = |status: v1::VolumeStatus| status.store_error().contains("upgrade the control nodes");
    soon("the agent reports the old node", async {
        while !leader.heartbeat().await.volumes.is_some_and(is_explained) {}
    })
    .await;
    agent.stop().await;

    config.volumes.store_url = Some(store_url);
    let error = Agent::start(config).result().await.unwrap_err().to_string();
    assert!(error.contains("--store-access direct"), "{error}");
}
