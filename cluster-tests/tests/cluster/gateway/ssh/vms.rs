//! Boxes that are virtual machines.

use cluster_tests::eventually;
use sandkeeper_client::v1;

use super::super::harness::Gateways;
use super::harness::Person;
use crate::vms::harness::{VM, VmCluster, options, qemu_pids};

/// Counts in a shell variable, one step for each line that it reads from a pipe.
const COUNTER: &str = "mkfifo /tmp/ask /tmp/told; \
    setsid sh -c 'n=0; while read -r _ < /tmp/ask; do n=$((n + 1)); echo $n > /tmp/told; done' > /dev/null 2>&1 < /dev/null &";
const COUNT: &str = "echo > /tmp/ask; cat /tmp/told";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox, QEMU and OpenSSH"]
async fn a_counter_in_memory_continues_on_another_agent() {
    let cluster = VmCluster::start(options(2)).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.serve_ssh("--ssh-template=box --idle-timeout=2s").await;
    cluster
        .cli(&format!("template create box {VM} --home-size 16MiB --no-memory-snapshot -- exec sleep 86400"))
        .await;
    let ada = Person::registered(&cluster, &gateways, "ada").await;

    let session =
        ada.spawn("", &format!("{COUNTER} {COUNT}; {COUNT}; echo kept > note; echo ready; sleep 600"));
    session.prints("1\n2\nready").await;
    let before = ada.sandbox(&cluster, "default").await;
    drop(session);

    eventually("the box is saved, and holds no slot", || async {
        let now = cluster_tests::get(&cluster.client(), &before.sandbox_id).await.unwrap().unwrap();
        let agents = cluster.client().list_agents(v1::ReadOptions::default()).await.unwrap().agents;
        let is_free = agents.iter().all(|agent| agent.allocated.as_ref().is_none_or(|held| held.slots == 0));
        if now.suspension() == v1::Suspension::Saved && is_free { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
    assert!((0..2).all(|agent| qemu_pids(&cluster, agent).is_empty()));
    cluster.cli(&format!("agents drain {}", before.agent_id)).await;

    let session = ada.spawn("", &format!("echo $({COUNT}) $(cat note); sleep 600"));
    session.prints("3 kept\n").await;
    let after = ada.sandbox(&cluster, "default").await;
    assert!(
        after.sandbox_id == before.sandbox_id && ![before.agent_id.as_str(), ""].contains(&&*after.agent_id)
    );
    cluster.cli("template delete box").await;
    cluster.terminate_all().await;
}
