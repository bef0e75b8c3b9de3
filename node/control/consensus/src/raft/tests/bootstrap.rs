//! Forming a cluster, and what is refused.

use std::time::Duration;

use test_wait::eventually;

use super::rig::{Site, add_learner, cluster, enter_all, leader, soon, write};
use crate::raft::bootstrap::{BootstrapError, Entered, complete_join, enter};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_forms_a_cluster_of_one() {
    let (sites, nodes) = cluster(1, |config| config.join.clear()).await;
    assert_eq!(write(&nodes, 3).await, 3);
    let again = enter(&nodes[0].node, &sites[0].config.join).await.unwrap();
    assert_eq!(again, Entered::Restarted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_late_are_waited_for() {
    let mut sites = Vec::new();
    for name in ["a", "b", "c"] {
        sites.push(Site::new(name, Some(3)));
    }
    let everybody: Vec<_> = sites.iter().map(|site| site.address().to_string()).collect();
    for site in &mut sites {
        site.config.join.clone_from(&everybody);
    }
    let mut nodes = vec![sites[0].start().await, sites[1].start().await];
    let join = sites[0].config.join.clone();
    let (first, second) = (nodes[0].node.clone(), nodes[1].node.clone());
    let waiting = [
        tokio::spawn({
            let join = join.clone();
            async move { enter(&first, &join).await }
        }),
        tokio::spawn({
            let join = join.clone();
            async move { enter(&second, &join).await }
        }),
    ];
    // Two of three are a majority, but must still wait for the third. A fixed wait is the only way to check that.
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(waiting.iter().all(|task| !task.is_finished()));
    assert!(nodes.iter().all(|node| node.node.members().is_empty()));
    nodes.push(sites[2].start().await);
    enter(&nodes[2].node, &join).await.unwrap();
    for task in waiting {
        task.await.unwrap().unwrap();
    }
    let at = leader(&nodes).await;
    assert_eq!(nodes[at].node.voters().len(), 3);
}

/// The leader died or was replaced after adding the node as a learner, but before promoting it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_resumes_an_interrupted_join() {
    let (sites, mut nodes) = cluster(3, |_| {}).await;
    for (name, restarts) in [("late", false), ("later", true)] {
        let mut site = Site::new(name, None);
        site.config.join = vec![sites[0].address().to_string()];
        let mut new = site.start().await;
        let (id, member) = (new.node.local().node_id, new.node.local().member.clone());
        nodes[leader(&nodes).await].node.inner.raft.add_learner(id, member, true).await.unwrap();
        if restarts {
            let has_some = || async { new.node.inner.raft.is_initialized().await.unwrap().then_some(()) };
            eventually("it has something of the log", has_some).await;
            new.stop().await;
            site.config.join.clear();
            new = site.start().await;
        }
        assert_eq!(enter(&new.node, &site.config.join).await, Ok(Entered::Joined));
        nodes.push(new);
        eventually("it has a vote", async || nodes[0].node.voters().contains(&id)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_was_removed_does_not_come_back_by_itself() {
    let (sites, nodes) = cluster(3, |_| {}).await;
    let mut site = Site::new("gone", None);
    site.config.join = vec![sites[0].address().to_string()];
    let gone = site.start().await;
    add_learner(&nodes, &gone).await;
    let at = leader(&nodes).await;
    nodes[at].node.remove_member("gone", soon()).await.unwrap();
    gone.stop().await;
    let gone = site.start().await;
    assert_eq!(enter(&gone.node, &site.config.join).await, Ok(Entered::Restarted));
    assert_eq!(nodes[at].node.members().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_looked_removed_at_its_start_gets_a_vote() {
    let (_sites, nodes) = cluster(3, |_| {}).await;
    let site = Site::new("late", None);
    let late = site.start().await;
    add_learner(&nodes, &late).await;
    assert_eq!(complete_join(&late.node).await, Ok(()));
    assert!(late.node.voters().contains(&late.node.local().node_id));
}

async fn outsiders(names: &[&str], expect: usize) -> Vec<Result<Entered, BootstrapError>> {
    let mut sites = Vec::new();
    for name in names {
        sites.push(Site::new(name, Some(expect)));
    }
    let everybody: Vec<_> = sites.iter().map(|site| site.address().to_string()).collect();
    let mut nodes = Vec::new();
    for site in &mut sites {
        site.config.join.clone_from(&everybody);
        nodes.push(site.start().await);
    }
    enter_all(&sites, &nodes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_of_one_name_are_refused() {
    for refused in outsiders(&["a", "a"], 2).await {
        assert!(matches!(&refused, Err(BootstrapError::SameName { name, .. }) if name == "a"), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_nodes_than_expected_are_refused() {
    for refused in outsiders(&["a", "b", "c"], 2).await {
        assert!(matches!(refused, Err(BootstrapError::TooMany { found: 3, expected: 2, .. })), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_without_bootstrap_settings_is_refused() {
    let site = Site::new("a", None);
    let node = site.start().await;
    assert_eq!(enter(&node.node, &[]).await, Err(BootstrapError::NoWay));
    let site = Site::new("b", Some(3));
    let node = site.start().await;
    assert_eq!(enter(&node.node, &[]).await, Err(BootstrapError::NobodyToAsk(3)));
    let nobody = Site::new("c", None);
    assert_eq!(
        node.node.describe_peer(&nobody.address().to_string()).await.unwrap_err().to_string(),
        "connection refused"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_raft_stops_the_node() {
    let site = Site::new("panics", None);
    let running = site.start().await;
    running.node.inner.raft.with_raft_state(|_| -> u8 { panic!("planted by the test") }).await.unwrap_err();
    let reason = tokio::time::timeout(Duration::from_secs(30), running.node.fatal()).await.unwrap();
    assert!(reason.starts_with("Raft stopped"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_an_essential_task_stops_the_node() {
    let site = Site::new("panics", None);
    let running = site.start().await;
    running.node.spawn("the planted task", async { panic!("planted by the test") });
    let reason = tokio::time::timeout(Duration::from_secs(30), running.node.fatal()).await.unwrap();
    assert!(reason.starts_with("the planted task panicked"), "{reason}");
}

/// openraft's core goes on without the task that applies entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_the_state_machine_stops_the_node() {
    let site = Site::new("panics", None);
    let running = site.start().await;
    let raft = &running.node.inner.raft;
    raft.external_state_machine_request(|_| panic!("planted by the test")).await.unwrap();
    let reason = tokio::time::timeout(Duration::from_secs(30), running.node.fatal()).await.unwrap();
    assert!(reason.starts_with("the state machine panicked"), "{reason}");
}
