//! Claims that race through three nodes while leaders are killed.

use std::collections::{BTreeMap, BTreeSet};

use cluster_tests::{Cluster, ClusterOptions, LONG, shell};
use futures::future::join_all;
use sandkeeper_client::{Client, v1};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{wait_pool, warm_instances};

/// Fewer than the claims of a round, so that callers compete for the last instances.
const WARM: u32 = 60;
/// Each round kills the leader. Two rounds of 25 callers with four claims each make 200 claims.
const ROUNDS: usize = 2;
const CALLERS: usize = 25;
const CLAIMS_PER_CALLER: usize = 4;

fn claim(name: &str) -> v1::CreateSandboxRequest {
    let (name, request_id) = (name.to_owned(), name.to_owned());
    v1::CreateSandboxRequest { name, request_id, template: "pool".into(), ..Default::default() }
}

/// Sends each claim to two nodes at once.
async fn caller(prefix: String, [one, other]: [Client; 2], done: watch::Sender<usize>) -> Vec<v1::Sandbox> {
    let mut sandboxes = Vec::new();
    for number in 0..CLAIMS_PER_CALLER {
        let name = format!("{prefix}-{number}");
        let (first, second) =
            tokio::join!(Box::pin(one.create(claim(&name))), Box::pin(other.create(claim(&name))));
        let (first, second) = (first.unwrap().sandbox.unwrap(), second.unwrap().sandbox.unwrap());
        assert_eq!(first.sandbox_id, second.sandbox_id, "{name} got two sandboxes");
        assert_eq!((&first.name, first.phase(), first.warm), (&name, v1::Phase::Running, false));
        done.send_modify(|done| *done += 1);
        sandboxes.push(first);
    }
    sandboxes
}

/// Makes one round of claims, and kills the leader in the middle of it.
async fn round(cluster: &mut Cluster, round: usize) -> Vec<v1::Sandbox> {
    wait_pool(cluster, "pool", "is full", |pool| pool.ready >= WARM).await;
    let leader = cluster.wait_leader().await;
    let clients = [0, 1, 2].map(|first| cluster.client_of(&[first, (first + 1) % 3, (first + 2) % 3]));
    let (done, mut progress) = watch::channel(0);
    let callers = join_all((0..CALLERS).map(|index| {
        let clients = [index, index + 1].map(|node| clients[node % 3].with_deadline(LONG));
        caller(format!("r{round}-{index}"), clients, done.clone())
    }));
    // On the same task as the callers, so that they cannot finish before the kill.
    let kill = async {
        let done = *timeout(LONG, progress.wait_for(|done| *done >= CALLERS)).await.unwrap().unwrap();
        assert!(done < CALLERS * CLAIMS_PER_CALLER, "no claim is in flight");
        cluster.kill_node(leader);
    };
    let (sandboxes, ()) = tokio::join!(callers, kill);
    cluster.start_node(leader);
    cluster.wait_ready().await;
    sandboxes.concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_instance_has_two_owners_while_leaders_are_killed() {
    let agent_flags = vec!["--runtime".to_owned(), "simulated".to_owned()];
    let mut cluster =
        Cluster::start_with(ClusterOptions { slots: 200, agent_flags, ..Default::default() }).await;
    let template = v1::CreateTemplateRequest {
        r#ref: Some(v1::TemplateRef { name: "pool".into(), ..Default::default() }),
        spec: Some(shell("", "sleep 600")),
        warm_min: WARM,
        ..Default::default()
    };
    cluster.client().create_template(template).await.unwrap();
    let mut sandboxes = Vec::new();
    for number in 0..ROUNDS {
        sandboxes.extend(Box::pin(round(&mut cluster, number)).await);
    }
    let owners: BTreeMap<_, _> =
        sandboxes.iter().map(|one| (one.sandbox_id.clone(), one.name.clone())).collect();
    assert_eq!(owners.len(), 200, "an instance has two owners");

    let client = cluster.client();
    let retries = join_all(sandboxes.iter().map(|sandbox| client.create(claim(&sandbox.name)))).await;
    for (retry, first) in retries.into_iter().zip(&sandboxes) {
        let retry = retry.unwrap();
        assert!(retry.duplicate, "{retry:?}");
        assert_eq!(retry.sandbox.unwrap().sandbox_id, first.sandbox_id);
    }
    let listed = client.list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
    assert_eq!(listed.into_iter().map(|one| (one.sandbox_id, one.name)).collect::<BTreeMap<_, _>>(), owners);

    let filter = v1::EventFilter {
        namespace: "default".into(),
        types: vec![v1::EventType::SandboxClaimed.into()],
        ..Default::default()
    };
    let request = v1::ListEventsRequest { filter: Some(filter), limit: 1_000, ..Default::default() };
    let events = client.events(request).await.unwrap().events;
    let claimed: BTreeSet<_> =
        sandboxes.iter().filter(|one| one.claimed).map(|one| &one.sandbox_id).collect();
    assert_eq!(events.len(), claimed.len());
    assert_eq!(events.iter().map(|event| &event.sandbox_id).collect::<BTreeSet<_>>(), claimed);
    assert!(claimed.len() >= ROUNDS * CALLERS, "only {} claims were warm", claimed.len());

    let pool =
        wait_pool(&cluster, "pool", "has refilled", |pool| pool.ready == WARM && pool.starting == 0).await;
    assert_eq!((pool.hits, pool.hits + pool.misses), (claimed.len() as u64, 200));
    assert!(warm_instances(&cluster).await.iter().all(|warm| !owners.contains_key(&warm.sandbox_id)));
    cluster.wait_identical().await;
    cluster.assert_nobody_diverged();
}
