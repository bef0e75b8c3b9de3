//! The pages of a saved container, which pass between CRIU and the memory image through pipes.

use cluster_tests::Cluster;
use test_networks::alone;

use super::saved::options;
use crate::builds::harness::{BASE, start};
use crate::vms::counter::until_unpinned;
use crate::vms::saving::damage_memory;

const RANDOM: &str = "head -c 16777216 /dev/urandom >/tmp/data";
/// Repeats the instructions that CRIU patches into a process on x86-64.
const LIKE_A_PATCH: &str = r"printf '\017\005\314\314\314\314\314\314' >/tmp/data
    for _ in $(seq 21); do cat /tmp/data /tmp/data >/tmp/twice; mv /tmp/twice /tmp/data; done";
/// `dd` has the data in its memory until `/tmp/go` is written.
const HOLD: &str = "mkfifo /tmp/go; dd if=/tmp/data bs=16M count=1 iflag=fullblock |
    { dd bs=8 count=1 of=/tmp/copy; read -r _ </tmp/go; cat >>/tmp/copy; touch /tmp/done; }; exec sleep 600";
const REPEATED: &str = "repeating a dump through files";

async fn save(cluster: &Cluster, name: &str, write_data: &str) {
    let spec = format!("--image {BASE} --save-memory --mode strong");
    cluster.cli(&format!("create {name} {spec} -- {write_data}; {HOLD}")).await;
    cluster.cli(&format!("exec {name} -- until test -s /tmp/copy; do sleep 0.1; done")).await;
    assert!(cluster.cli(&format!("suspend {name}")).await.contains("SUSPENDED(saved)"));
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2 and busybox"]
fn pages_return_unchanged_or_are_reported_as_damaged() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        for (name, write_data, is_repeated) in [("random", RANDOM, false), ("patched", LIKE_A_PATCH, true)] {
            save(&cluster, name, write_data).await;
            if is_repeated {
                assert!(cluster.agent_log(0).contains(REPEATED));
            }
            cluster.cli(&format!("resume {name}")).await;
            let compare =
                "echo >/tmp/go; until test -e /tmp/done; do sleep 0.1; done; cmp /tmp/data /tmp/copy";
            cluster.cli(&format!("exec {name} -- {compare}")).await;
        }

        save(&cluster, "broken", RANDOM).await;
        until_unpinned(&cluster, "broken.machine").await;
        damage_memory(&cluster.agents[0].data_dir, "broken.machine");
        cluster.try_cli("resume broken").await.failed_saying(&["damaged", "fails authentication"]);
        cluster.cli("start broken --wait").await;
    });
}
