//! An agent that is down, and a sandbox that floods the proxy.

use cluster_tests::eventually;
use test_networks::alone;

use super::rig::{
    CURL, HEADER, KEY, NO_NAME, REACHED, Rig, create, curl, enter, exec, key_sent, probe, set_secret,
};
use super::world::{NAME_SERVER, OTHER, SERVER};

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn nothing_forbidden_passes_while_the_agent_is_down() {
    alone(async || {
        let mut rig = Rig::prepare(3).await.launch(&["curl"]).await;
        create(&rig, "names", &format!("--egress-allow api.test --egress-allow pypi.test {HEADER}")).await;
        // These rules exist only since an update.
        create(&rig, "addresses", "").await;
        rig.cli(&format!("update addresses --egress-allow {SERVER}")).await;
        assert_eq!(key_sent(&rig, &rig.world, "names").await.as_deref(), Some(KEY));
        let (names, addresses) = (rig.pid("names").await, rig.pid("addresses").await);
        let forbidden = format!("curl -m 1 http://{OTHER}; curl -m 1 http://forbidden.test");
        // These attempts continue through each stage of the restart.
        for name in ["names", "addresses"] {
            rig.cli(&format!(
                "exec {name} --detach -- while sleep 0.05; do {forbidden}; done >/dev/null 2>&1"
            ))
            .await;
        }

        rig.cluster.kill_agent(0);
        for pid in [names, addresses] {
            assert!(!enter(pid, &forbidden).await.contains("hello"));
        }
        assert!(enter(addresses, &format!("{CURL} http://{SERVER}")).await.contains(REACHED));
        // The proxy outlives the agent, with its secrets.
        assert_eq!(key_from(&rig, names).await.as_deref(), Some(KEY));

        // Without a leader, the new proxy gets the secrets from the previous one.
        let (leader, follower) = (rig.wait_leader().await, rig.follower().await);
        rig.cluster.kill_node(follower);
        rig.cluster.kill_node(leader);
        rig.cluster.start_agent(0);
        wait_reached(names, "https://pypi.test").await;
        assert!(enter(names, &format!("{CURL} https://forbidden.test")).await.contains(NO_NAME));
        assert_eq!(key_from(&rig, names).await.as_deref(), Some(KEY));

        rig.cluster.start_node(follower);
        rig.wait_ready().await;
        wait_reached(names, "-k https://api.test").await;
        assert_eq!(key_sent(&rig, &rig.world, "names").await.as_deref(), Some(KEY));

        // A change while the agent is down applies when it is back.
        rig.cluster.stop_agent(0);
        assert!(!enter(names, &forbidden).await.contains("hello"));
        let printed = set_secret(&rig, "second-value").await;
        assert!(printed.contains("a0"), "the warning must name the agent: {printed}");
        rig.cluster.start_agent(0);
        eventually("the proxy sends the new value", || async {
            let key = key_from(&rig, names).await;
            if key.as_deref() == Some("second-value") { Ok(()) } else { Err(format!("{key:?}")) }
        })
        .await;
        assert_eq!(rig.pid("names").await, names);
        rig.world.assert_nothing_forbidden_arrived();
    });
}

/// Calls `api.test` from the sandbox of a process. Returns the header that arrived, or `None` if the request failed.
async fn key_from(rig: &Rig, pid: i32) -> Option<String> {
    let output = enter(pid, &format!("{CURL} -k https://api.test")).await;
    output.contains(REACHED).then(|| rig.world.last_header("x-key").expect("the request has the header"))
}

async fn wait_reached(pid: i32, arguments: &str) {
    eventually("the sandbox reaches the server", || async {
        let output = enter(pid, &format!("curl -sS -m 2 {arguments}")).await;
        if output.contains(REACHED) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn a_flood_meets_the_limits_of_its_own_sandbox() {
    alone(async || {
        let rig = Rig::start(&["curl", "python"]).await;
        create(&rig, "flood", "--egress-allow ssh.test:22").await;
        create(&rig, "calm", &format!("--egress-allow api.test {HEADER}")).await;
        probe(&rig, "flood", &[(&format!("lookups {NAME_SERVER} 600"), "done")]).await;
        let log = rig.egress_log("flood").await;
        assert_eq!((log.entries.len(), log.dropped), (512, 88));

        let flood = format!("exec python3 /probe.py flood ssh.test 300 {NAME_SERVER} >/tmp/held");
        rig.cli(&format!("exec flood --detach -- {flood}")).await;
        assert_eq!(rig.wait_file("flood", "/tmp/held").await, "256\n");
        // A lost query would be repeated only after five seconds.
        curl(&rig, "calm", &[("-m 4 https://api.test", REACHED); 20]).await;
        let log = rig.egress_log("flood").await;
        assert!(
            log.entries.iter().any(|entry| entry.reason.contains("limit 256")),
            "{:?}",
            log.entries.last()
        );
        assert_eq!(rig.world.records("connection").iter().filter(|record| record.port == 22).count(), 256);
        assert_eq!(exec(&rig, "flood", "killall python3").await, "", "the flood has ended early");
    });
}
