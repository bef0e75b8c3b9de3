//! Membership changes, leadership transfers and address changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use futures::stream;
use sandkeeper_proto::internal::RaftMessage;
use test_wait::eventually;
use tokio::join;
use tonic::Code;

use super::rig::{Running, Site, all_equal, cluster, cluster_with, leader, soon, write};
use crate::raft::bootstrap::{Entered, enter, locate_members};
use crate::raft::{MembershipError, ReadError};

fn name_of(node: &Running) -> String {
    node.node.local().member.name.clone()
}

/// Its log waits for the disk while the flag is set. A failed test drops the flag, which ends the wait.
fn hangs_on_demand(site: &mut Site) -> Arc<AtomicBool> {
    let hangs = Arc::new(AtomicBool::new(false));
    let flag = Arc::downgrade(&hangs);
    site.log.hooks.sync_data = Some(Arc::new(move |file| {
        while flag.upgrade().is_some_and(|flag| flag.load(Ordering::SeqCst)) {
            thread::sleep(Duration::from_millis(5));
        }
        file.sync_data()
    }));
    hangs
}

/// The change would take effect at once, need the dead node's vote, and never commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_needed_for_quorum_is_not_removed() {
    let (_sites, mut nodes) = cluster(3, |_| {}).await;
    let at = leader(&nodes).await;
    let dead = nodes.remove((at + 1) % 3);
    let dead_name = dead.node.local().member.name.clone();
    dead.crash().await;
    for at in [0, 1] {
        let name = nodes[at].node.local().member.name.clone();
        let refused = nodes[leader(&nodes).await].node.remove_member(&name, soon()).await;
        assert!(
            matches!(&refused, Err(MembershipError::Refused(why)) if why.contains(&dead_name)),
            "{refused:?}"
        );
    }
    write(&nodes, 1).await;
    nodes[leader(&nodes).await].node.remove_member(&dead_name, soon()).await.unwrap();
    write(&nodes, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_joins_through_any_member_and_leaves_again() {
    let (sites, mut nodes) = cluster(3, |_| {}).await;
    let written = write(&nodes, 50).await;
    let follower = (leader(&nodes).await + 1) % 3;
    let mut site = Site::new("cn-3", None);
    site.config.join = vec![sites[follower].address().to_string()];
    let new = site.start().await;
    assert_eq!(enter(&new.node, &site.config.join).await.unwrap(), Entered::Joined);
    nodes.push(new);
    all_equal(&nodes, written).await;
    let id = nodes[3].node.local().node_id;
    eventually("it is a voter", async || nodes[follower].node.voters().contains(&id)).await;
    // Repeating it changes nothing.
    nodes[follower].node.add_member(&site.address().to_string(), soon()).await.unwrap();
    assert_eq!(nodes[follower].node.members().len(), 4);

    let same_name = Site::new("cn-1", None);
    let twin = same_name.start().await;
    let refused = nodes[follower].node.add_member(&same_name.address().to_string(), soon()).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    twin.stop().await;

    let mut no_brackets = Site::new("cn-4", None);
    no_brackets.config.advertise_api = "::1:7600".into();
    let undialable = no_brackets.start().await;
    let refused = nodes[follower].node.add_member(&no_brackets.address().to_string(), soon()).await;
    assert!(
        matches!(&refused, Err(MembershipError::Refused(why)) if why.contains("brackets")),
        "{refused:?}"
    );
    undialable.stop().await;

    let removed = nodes[follower].node.remove_member("nobody", soon()).await;
    let text = "no member has the name or id \"nobody\"".to_owned();
    assert_eq!(removed, Err(MembershipError::NotFound(text)));
    // The leader removes itself.
    let at = leader(&nodes).await;
    let leaving = nodes.remove(at);
    let (id, name) = (leaving.node.local().node_id, leaving.node.local().member.name.clone());
    leaving.node.remove_member(&name, soon()).await.unwrap();
    // It keeps running, and detects the removal without being notified.
    eventually("it notices", async || leaving.node.is_removed()).await;
    let status = leaving.node.status();
    assert!(status.removed && status.members.iter().all(|member| member.node_id != id), "{status:?}");
    assert!(
        matches!(leaving.node.read_index(soon()).await, Err(ReadError::NoLeader(_))),
        "it says so at once"
    );
    assert!(nodes.iter().all(|running| !running.node.is_removed()));
    leaving.stop().await;
    let at = leader(&nodes).await;
    eventually("it is gone", async || !nodes[at].node.members().contains_key(&id)).await;
    assert_eq!(nodes[at].node.voters().len(), 3);
    write(&nodes, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_comes_back_under_another_address() {
    let (mut sites, mut nodes) = cluster(3, |_| {}).await;
    write(&nodes, 5).await;
    let moving = (leader(&nodes).await + 1) % 3;
    nodes.remove(moving).stop().await;
    let written = write(&nodes, 5).await;
    sites[moving].move_elsewhere();
    nodes.insert(moving, sites[moving].start().await);
    nodes[moving].announce().await;
    all_equal(&nodes, written).await;
    let (id, address) = (nodes[moving].node.local().node_id, sites[moving].address().to_string());
    let at = leader(&nodes).await;
    assert_eq!(nodes[at].node.members()[&id].peer_address, address);
    assert_eq!(nodes[at].node.voters().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_to_the_target() {
    let (_sites, nodes) = cluster(3, |_| {}).await;
    write(&nodes, 5).await;
    let at = leader(&nodes).await;
    let (follower, target) = (&nodes[(at + 1) % 3], &nodes[(at + 2) % 3]);
    let name = target.node.local().member.name.clone();
    follower.node.transfer_leader(Some(&name), soon()).await.unwrap();
    eventually("the target leads", || async { target.term() }).await;
    eventually("the old leader does not", async || nodes[at].term().is_none()).await;
    write(&nodes, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_waits_until_its_target_has_applied_the_log() {
    let mut hangs = Vec::new();
    let (_sites, nodes) = cluster_with(3, |site| {
        site.config.election = Duration::from_secs(20);
        hangs.push(hangs_on_demand(site));
    })
    .await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    let at = leader(&nodes).await;
    let (leading, target) = (&nodes[at], &nodes[(at + 1) % 3]);
    let (hangs, name) = (hangs.swap_remove((at + 1) % 3), name_of(target));
    hangs.store(true, Ordering::SeqCst);
    // This fills the replication window, and stays below `MAX_LAG`.
    for _ in 0..300 {
        leading.write(1).await.unwrap();
    }
    let refused = leading.node.transfer_leader(Some(&name), soon()).await.unwrap_err();
    assert!(refused.to_string().contains("has not applied the log"), "{refused}");
    leading.write(1).await.unwrap();

    drop(hangs);
    leading.node.transfer_leader(Some(&name), soon()).await.unwrap();
    assert_eq!(target.revision(), leading.revision());
}

/// A follower may vote for the new leader while it probes the old one. It must not then campaign against the new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_follower_campaigns_against_the_transfer_target() {
    let (_sites, nodes) = cluster(3, |config| config.election = Duration::from_secs(20)).await;
    write(&nodes, 1).await;
    let first = leader(&nodes).await;
    for at in first + 1..first + 60 {
        let next = &nodes[at % 3];
        nodes[first].node.transfer_leader(Some(&name_of(next)), soon()).await.unwrap();
        let what = format!("{} leads", name_of(next));
        eventually(&what, || async { next.term() }).await;
    }
}

/// Each of them alone would leave a majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_removals_at_once_leave_a_majority() {
    let (_sites, mut nodes) = cluster(4, |_| {}).await;
    let at = leader(&nodes).await;
    nodes.remove((at + 1) % 4).crash().await;
    let at = leader(&nodes).await;
    let others: Vec<_> = (0..3).filter(|other| *other != at).map(|other| name_of(&nodes[other])).collect();
    let node = &nodes[at].node;
    let removed = join!(node.remove_member(&others[0], soon()), node.remove_member(&others[1], soon()));
    assert!(
        matches!(
            removed,
            (Ok(()), Err(MembershipError::Refused(_))) | (Err(MembershipError::Refused(_)), Ok(()))
        ),
        "{removed:?}"
    );
    write(&nodes[at..=at], 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_removed_while_a_new_one_catches_up() {
    let (_sites, mut nodes) = cluster(4, |_| {}).await;
    write(&nodes, 5).await;
    let dead = nodes.remove((leader(&nodes).await + 1) % 4);
    let dead_name = name_of(&dead);
    dead.crash().await;
    let mut site = Site::new("slow", None);
    let hangs = hangs_on_demand(&mut site);
    let slow = site.start().await;
    let id = slow.node.local().node_id;
    hangs.store(true, Ordering::SeqCst);
    let leading = nodes[leader(&nodes).await].node.clone();
    let (address, adding) = (site.address().to_string(), leading.clone());
    let added = tokio::spawn(async move { adding.add_member(&address, soon()).await });
    eventually("it is a learner", async || leading.members().contains_key(&id)).await;
    leading.remove_member(&dead_name, soon()).await.unwrap();
    assert!(!added.is_finished() && !leading.voters().contains(&id));
    hangs.store(false, Ordering::SeqCst);
    added.await.unwrap().unwrap();
    assert!(leading.voters().contains(&id));
}

/// For a moment, followers do not know that their leader is dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_leader_is_removed_at_once() {
    let (_sites, mut nodes) = cluster(4, |_| {}).await;
    write(&nodes, 1).await;
    let dead = nodes.remove(leader(&nodes).await);
    let name = name_of(&dead);
    dead.crash().await;
    nodes[0].node.remove_member(&name, soon()).await.unwrap();
    write(&nodes, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_does_not_block_joins() {
    let (sites, mut nodes) = cluster(3, |_| {}).await;
    // New nodes ask in the order of their ids.
    let first = (0..3).min_by_key(|at| nodes[*at].node.local().node_id).unwrap();
    let (removed, healthy) = (nodes.remove(first), sites[(first + 1) % 3].address().to_string());
    nodes[leader_besides(&nodes, &removed).await]
        .node
        .remove_member(&name_of(&removed), soon())
        .await
        .unwrap();
    // The node that it considers the leader no longer leads.
    nodes[leader(&nodes).await].node.transfer_leader(None, soon()).await.unwrap();
    eventually("it knows that it was removed", async || removed.node.is_removed()).await;
    let mut site = Site::new("new", None);
    site.config.join = vec![sites[first].address().to_string(), healthy];
    let new = site.start().await;
    assert_eq!(enter(&new.node, &site.config.join).await, Ok(Entered::Joined));
}

async fn leader_besides(nodes: &[Running], other: &Running) -> usize {
    if other.term().is_some() {
        other.node.transfer_leader(None, soon()).await.unwrap();
    }
    leader(nodes).await
}

/// The node reaches itself when it looks up the dead one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_comes_back_at_the_address_of_a_dead_one() {
    let (mut sites, mut nodes) = cluster(5, |_| {}).await;
    write(&nodes, 1).await;
    let mut ids: Vec<_> = (0..5).map(|at| (nodes[at].node.local().node_id, at)).collect();
    ids.sort_unstable();
    // It asks the others in the order of their ids, the dead one first.
    let (dead, moving) = (ids[0].1, ids[1].1);
    for at in [dead.max(moving), dead.min(moving)] {
        nodes.remove(at).crash().await;
    }
    let written = write(&nodes, 5).await;
    let [dead, moving] = sites.get_disjoint_mut([dead, moving]).unwrap();
    moving.changes_place_with(dead);
    nodes.push(moving.start().await);
    nodes[3].announce().await;
    all_equal(&nodes, written).await;
}

/// Restarts two of three nodes, the first at a new address. The one at `behind` has the shorter log, so only the other can lead.
async fn restart_with_one_moved(behind: usize) -> (Vec<Site>, [Running; 2]) {
    let (mut sites, mut nodes) = cluster(3, |_| {}).await;
    all_equal(&nodes, write(&nodes, 5).await).await;
    nodes.remove(behind).crash().await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    for node in nodes {
        node.crash().await;
    }
    sites[0].move_elsewhere();
    let nodes = [sites[0].start().await, sites[1].start().await];
    (sites, nodes)
}

/// No other node can reach its new address, so none can tell it that it leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_moved_and_leads_announces_itself() {
    let (_sites, nodes) = restart_with_one_moved(1).await;
    nodes[0].announce().await;
    all_equal(&nodes, write(&nodes, 1).await).await;
}

/// The other node needs its vote, and does not have its new address in `--join`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_moved_and_cannot_lead_is_found() {
    let (sites, nodes) = restart_with_one_moved(0).await;
    tokio::select! {
        error = locate_members(&nodes[1].node, &sites[1].config.join) => panic!("{error}"),
        () = nodes[0].announce() => {}
    }
    all_equal(&nodes, write(&nodes, 1).await).await;
}

/// No original responds at a recorded address, so only `--join` can reveal the copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_not_followed_when_all_nodes_move() {
    let (mut sites, mut nodes) = cluster(3, |_| {}).await;
    let written = write(&nodes, 5).await;
    all_equal(&nodes, written).await;
    let ids: Vec<_> = nodes.iter().map(|running| running.node.local().node_id).collect();
    // cn-1 has the shorter log, so cn-2 must lead.
    nodes.remove(1).crash().await;
    all_equal(&nodes, write(&nodes, 1).await).await;
    for node in nodes {
        node.crash().await;
    }
    let copy_site = Site::new("cn-0", None);
    let mut cp = std::process::Command::new("cp");
    assert!(cp.arg("-aT").args([sites[0].data_dir(), copy_site.data_dir()]).status().unwrap().success());
    let old: Vec<_> = sites.iter().map(|site| site.address().to_string()).collect();
    // The old ports stay reserved.
    let mut vacated: Vec<_> = sites.iter().map(|_| Site::new("vacated", None)).collect();
    for (site, other) in sites.iter_mut().zip(&mut vacated) {
        site.changes_place_with(other);
    }
    let join: Vec<_> = sites.iter().chain([&copy_site]).map(|site| site.address().to_string()).collect();
    let copy = copy_site.start().await;
    let nodes = [sites[0].start().await, sites[1].start().await, sites[2].start().await];

    let stopped = tokio::time::timeout_at(soon(), locate_members(&copy.node, &join)).await;
    let error = stopped.unwrap().to_string();
    assert!(error.contains(&format!("cn-0 is already running at {}", join[0])), "{error}");
    let address_of = |at: usize| nodes[1].node.peers().current_address(ids[at], &old[at]);
    let reconnected = async {
        write(&nodes, 1).await;
        eventually("cn-1 finds cn-2", async || address_of(2) == join[2]).await;
    };
    tokio::select! {
        error = locate_members(&nodes[1].node, &join) => panic!("{error}"),
        error = locate_members(&nodes[2].node, &join) => panic!("{error}"),
        () = reconnected => {}
    }
    assert_eq!(address_of(0), old[0], "neither process of cn-0 is followed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_removed_while_down_does_not_rejoin_at_a_new_address() {
    let (mut sites, mut nodes) = cluster(4, |_| {}).await;
    let written = write(&nodes, 5).await;
    all_equal(&nodes, written).await;
    let at = (leader(&nodes).await + 1) % 4;
    let removed = nodes.remove(at);
    let name = name_of(&removed);
    removed.crash().await;
    nodes[leader(&nodes).await].node.remove_member(&name, soon()).await.unwrap();
    sites[at].move_elsewhere();
    let removed = sites[at].start().await;
    removed.announce().await;
    assert_eq!(nodes[leader(&nodes).await].node.members().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_stays_leader() {
    let (_sites, nodes) = cluster(1, |_| {}).await;
    let refused = nodes[0].node.transfer_leader(None, soon()).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    write(&nodes, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_given_to_a_dead_node() {
    let (_sites, mut nodes) = cluster(3, |_| {}).await;
    write(&nodes, 1).await;
    let dead = nodes.remove((leader(&nodes).await + 1) % 3);
    let name = name_of(&dead);
    dead.crash().await;
    let leading = &nodes[leader(&nodes).await];
    let term = leading.term();
    let refused = leading.node.transfer_leader(Some(&name), soon()).await;
    assert!(matches!(&refused, Err(MembershipError::Refused(why)) if why.contains(&name)), "{refused:?}");
    write(&nodes, 1).await;
    assert_eq!(leading.term(), term);
    // Without a target, leadership goes to the live node.
    leading.node.transfer_leader(None, soon()).await.unwrap();
    write(&nodes, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_hangs_does_not_fill_its_memory() {
    let mut hangs = Vec::new();
    let (sites, nodes) = cluster_with(3, |site| hangs.push(hangs_on_demand(site))).await;
    write(&nodes, 1).await;
    let at = leader(&nodes).await;
    let stuck = (at + 1) % 3;
    hangs[stuck].store(true, Ordering::SeqCst);
    write(&nodes, 1).await;
    eventually("it is noticed", async || nodes[stuck].node.disk_hangs()).await;
    let address = sites[stuck].address().to_string();
    let mut client = nodes[at].node.peers().client(&address, None).unwrap();
    let refused = client.append(stream::pending::<RaftMessage>()).await.map(|_| ()).unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    hangs[stuck].store(false, Ordering::SeqCst);
    let written = write(&nodes, 1).await;
    all_equal(&nodes, written).await;
}
