//! Commands whose sandbox ends under them.

use cluster_tests::{Cluster, ClusterOptions, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_killed_with_its_sandbox_says_why() {
    let cluster =
        &Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, slots: 8, ..ClusterOptions::default() })
            .await;
    let check = async |name: &str, end: &str, cause: &str| {
        let [begun, exit] = ["begun", "exit"].map(|file| cluster.folder().join(format!("{name}-{file}")));
        let main = format!("until test -e {}; do sleep 0.05; done; exit 1", exit.display());
        cluster.cli(&format!("create {name} --mode strong -- {main}")).await;
        let own = cluster.try_cli(&format!("exec {name} -- kill -9 $$")).await;
        assert_eq!((own.code, own.stderr.as_str()), (Some(137), ""));

        let command = format!("exec {name} -- touch {}; exec sleep 600", begun.display());
        let (killed, ()) = tokio::join!(cluster.try_cli(&command), async {
            eventually("the command runs", || async { begun.metadata().map_err(|error| error.to_string()) })
                .await;
            if end.is_empty() {
                std::fs::write(&exit, "").unwrap();
            } else {
                cluster.cli(&format!("{end} {name}")).await;
            }
        });
        assert!(matches!(killed.code, Some(137 | 143)), "{killed:?}");
        assert_eq!(killed.stderr, format!("The command was killed because its sandbox {cause}.\n"));
    };
    tokio::join!(
        check("a", "update --ttl 1s", "expired"),
        check("b", "terminate", "was terminated"),
        check("c", "reset", "was stopped or restarted"),
        check("d", "", "exited or failed"),
    );
    cluster.terminate_all().await;
}
