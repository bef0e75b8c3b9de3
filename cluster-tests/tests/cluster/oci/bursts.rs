//! Containers that start together take shortcuts, and must end up like one that starts alone.

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, shell};
use futures::future::try_join_all;
use sandkeeper_client::v1;
use test_containerd::{Archive, BUSYBOX};
use test_networks::alone;

/// Prints the mount points, routes, variables and seccomp mode, and whether the filter refuses a namespace.
const DESCRIBE: &str = "busybox cut -d' ' -f5,6 /proc/self/mountinfo; cat /proc/net/route; busybox env | busybox cut -d= -f1; \
    busybox grep Seccomp: /proc/self/status; busybox unshare -U true 2>&1; echo END; exec sleep 600";

#[test]
#[ignore = "needs root, crun and busybox"]
fn the_containers_of_a_burst_equal_the_first() {
    alone(async || {
        let agent_flags = vec!["--runtime=oci".to_owned()];
        let options = ClusterOptions { nodes: 1, agents: 1, slots: 32, agent_flags, ..Default::default() };
        let cluster = Cluster::start_with(options).await;
        cluster.import(&Archive::busybox()).await;
        let client = cluster.client().with_deadline(LONG);
        let create = |index| {
            client.create(v1::CreateSandboxRequest {
                image: BUSYBOX.to_owned(),
                mode: v1::Mode::Strong.into(),
                ..shell(&format!("box-{index}"), DESCRIBE)
            })
        };
        let describe = async |index| {
            eventually("the container has described itself", || async {
                let log = cluster.cli(&format!("logs box-{index}")).await;
                if log.contains("END") { Ok(log) } else { Err(log) }
            })
            .await
        };
        create(0).await.unwrap();
        let first = describe(0).await;
        assert!(
            first.contains("eth0") && first.contains("not permitted") && !first.contains("CLONED"),
            "{first}"
        );
        try_join_all((1..24).map(create)).await.unwrap();
        for index in 1..24 {
            assert_eq!(describe(index).await, first);
        }

        let agent = &cluster.agents[0];
        let dirs = agent.data_dir.join("sandboxes").read_dir().unwrap();
        let mut specs =
            dirs.map(|dir| std::fs::read_to_string(dir.unwrap().path().join("spec.json")).unwrap());
        assert!(specs.any(|spec| spec.contains("mount_namespace")), "no start has shared a namespace");
        let files = std::fs::read_dir(format!("/proc/{}/fd", agent.process.as_ref().unwrap().pid())).unwrap();
        let mut links = files.filter_map(|file| file.ok()?.path().read_link().ok());
        assert!(
            !links.any(|link| link.to_string_lossy().starts_with("mnt:")),
            "a namespace keeps volumes busy"
        );
        cluster.terminate_all().await;
    });
}
