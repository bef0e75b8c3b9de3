//! Grows, repairs and shrinks a secured cluster under load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::{Api, Cluster, Security, by_id, eventually, get, shell};
use sandkeeper_client::{Client, ClientError, v1};
use tokio::task::JoinSet;

use super::{options, strong, wait_logged, wait_members};

/// No request may fail within this deadline. It allows for a busy machine, where a node that has just joined can be
/// elected seconds before it has applied its log.
const DEADLINE: Duration = Duration::from_secs(20);
/// Each caller reconnects after this many rounds, so that nodes get calls while they join or leave.
const ROUNDS_PER_CLIENT: usize = 10;
/// Limits the load. The log grows during the whole test, and every new node must apply all of it.
const PACE: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread")]
async fn from_three_nodes_to_five_and_back_no_request_fails_and_nothing_is_lost() {
    let mut cluster = Cluster::start_with(options(Security::Secured)).await;
    let added = [cluster.prepare_node().await, cluster.prepare_node().await];
    let mut load = Load::start(&cluster);
    load.wait_progress().await;

    // Every start in this test uses the command line of the first three nodes.
    for index in added {
        cluster.start_node(index);
    }
    wait_members(&cluster).await;
    // The agent was not told of the new nodes.
    cluster.make_leader(added[0]).await;
    load.wait_progress().await;

    remove_running(&mut cluster, added[0]).await;
    load.wait_progress().await;

    // A leader dies and loses its disk. It is one of the nodes that formed the cluster.
    cluster.make_leader(0).await;
    cluster.kill_node(0);
    load.wait_progress().await;
    std::fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    cluster.start_node(0);
    let (code, log) = cluster.wait_ended(0).await;
    assert!(code == Some(1) && log.contains("remove it first"), "{code:?}: {log}");
    cluster.cli("cluster remove n0").await;
    cluster.start_node(0);
    wait_members(&cluster).await;
    load.wait_progress().await;

    let leader = cluster.wait_leader().await;
    remove_running(&mut cluster, if leader == 1 { 2 } else { 1 }).await;
    load.wait_progress().await;

    let kept = load.stop().await;
    assert_eq!(cluster.running().len(), 3);
    eventually("exactly the acknowledged sandboxes run", || async {
        let list = cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
        if let Some(other) = list.iter().find(|sandbox| sandbox.phase() != v1::Phase::Running) {
            return Err(format!("{other:?}"));
        }
        assert_eq!(list.into_iter().map(|sandbox| sandbox.sandbox_id).collect::<BTreeSet<_>>(), kept);
        Ok(())
    })
    .await;
    cluster.wait_identical().await;
    cluster.assert_nobody_diverged();
}

/// Removes a node. It keeps running for a while, and callers that ask it first must still succeed.
async fn remove_running(cluster: &mut Cluster, index: usize) {
    let others = cluster.running().into_iter().filter(|other| *other != index);
    let apis: Vec<_> = [index].into_iter().chain(others).map(|index| cluster.api(index)).collect();
    cluster.cli(&format!("cluster remove n{index}")).await;
    round(&Api::client(&apis, DEADLINE), strong(&format!("after-n{index}")), false).await.unwrap();
    wait_logged(cluster, index, &["this node was removed"]).await;
    cluster.stop_node(index);
    wait_members(cluster).await;
}

/// Creates a sandbox, reads it, and terminates it unless it is to be kept. Returns the id of a kept one.
async fn round(
    client: &Client,
    create: v1::CreateSandboxRequest,
    keep: bool,
) -> Result<Option<String>, ClientError> {
    let id = client.create(create).await?.sandbox.unwrap().sandbox_id;
    assert!(get(client, &id).await?.is_some(), "the acknowledged sandbox {id} is missing");
    if keep {
        return Ok(Some(id));
    }
    client.terminate(v1::TerminateSandboxRequest { r#ref: Some(by_id(&id)), ..Default::default() }).await?;
    Ok(None)
}

/// One caller for each node, which asks that node first. A caller panics if a request fails.
struct Load {
    callers: JoinSet<BTreeSet<String>>,
    rounds: Vec<Arc<AtomicUsize>>,
    stop: Arc<AtomicBool>,
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let mut load = Self { callers: JoinSet::new(), rounds: Vec::new(), stop: Arc::default() };
        let count = cluster.nodes.len();
        for caller in 0..count {
            let apis = (0..count).map(|offset| cluster.api((caller + offset) % count)).collect();
            let rounds = Arc::new(AtomicUsize::new(0));
            load.callers.spawn(call(caller, apis, Arc::clone(&rounds), Arc::clone(&load.stop)));
            load.rounds.push(rounds);
        }
        load
    }

    /// Waits until every caller has reconnected and made further requests.
    async fn wait_progress(&mut self) {
        let Self { callers, rounds, .. } = self;
        let counts = || rounds.iter().map(|rounds| rounds.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let before = counts();
        let progress = eventually("every caller makes progress", || async {
            let now = counts();
            let done = now.iter().zip(&before).all(|(now, before)| *now > before + ROUNDS_PER_CLIENT);
            if done { Ok(()) } else { Err(format!("from {before:?} to {now:?}")) }
        });
        tokio::select! {
            () = progress => {}
            ended = callers.join_next() => panic!("a caller failed: {ended:?}"),
        }
    }

    /// Returns the ids of the sandboxes that were created and not terminated.
    async fn stop(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.callers.join_all().await.into_iter().flatten().collect()
    }
}

async fn call(
    caller: usize,
    apis: Vec<Api>,
    rounds: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    while !stop.load(Ordering::Relaxed) {
        let client = Api::client(&apis, DEADLINE);
        for _ in 0..ROUNDS_PER_CLIENT {
            let number = rounds.load(Ordering::Relaxed);
            let name = format!("c{caller}-{number}");
            let create = if number.is_multiple_of(2) { strong(&name) } else { shell(&name, "sleep 600") };
            let outcome = round(&client, create, number.is_multiple_of(3)).await;
            kept.extend(outcome.unwrap_or_else(|error| panic!("{name}: {error}")));
            rounds.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(PACE).await;
        }
    }
    kept
}
