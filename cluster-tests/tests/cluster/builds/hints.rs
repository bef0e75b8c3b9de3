//! The hints of failed steps.

use cluster_tests::Cluster;
use test_networks::alone;

use super::harness::{build, options, start};
use super::mirror::Mirror;
use crate::conformance::network::ALLOWED;

/// Asserts that a build fails with this hint, or without any if it is empty.
async fn assert_hint(cluster: &Cluster, flags: &str, steps: &str, hint: &str) {
    let failed = build(cluster, &format!("-t app {flags}"), steps).await;
    failed.failed_saying(&["exit code"]);
    let found = failed.stderr.split_once("hint: ").map_or("", |(_, hints)| hints);
    assert!(found.contains(hint) && found.is_empty() == hint.is_empty(), "{steps}: {failed:#?}");
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_hint_names_only_a_limit_that_the_step_ran_into() {
    alone(async || {
        let (cluster, connect) = (start(options(1, 1)).await, format!("nc -w 1 {ALLOWED} 80 -e true"));
        for (flags, command, hint) in [
            ("", "false", ""),
            ("", &connect, "--network-nat"),
            ("--network none", &connect, "--network bridge"),
            ("", &format!("--network=none {connect}"), ""),
            ("--memory 64MiB", "exit 137", ""),
            ("--memory 64MiB", "dd if=/dev/zero of=/dev/null bs=200M count=1 || exit 1", "out of memory"),
        ] {
            assert_hint(&cluster, flags, &format!("RUN {command}"), hint).await;
        }
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox and python3"]
fn a_hint_names_only_the_refusals_of_the_failed_step() {
    alone(async || {
        let _mirror = Mirror::start(&[]).await;
        let (cluster, rules) = (start(Mirror::options(1, 1)).await, "--egress-allow allowed.test");
        assert_hint(&cluster, rules, "RUN nslookup denied.test", "have refused denied.test").await;
        assert_hint(&cluster, rules, "RUN nslookup denied.test || true\nRUN false", "").await;
    });
}
