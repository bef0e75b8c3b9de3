//! What a build accepts, an agent runs.

use std::fmt::Write as _;

use cluster_tests::{ClusterOptions, Security};
use test_networks::alone;

use super::harness::{BASE, build, options, start};
use super::journeys::open_cluster;
use crate::cluster_images::support::{script, succeeded};

#[test]
#[ignore = "needs root, crun and busybox"]
fn ten_digit_ids_keep_their_files_in_a_user_namespace() {
    const SCRIPT: &str = r"
        mkdir context; cd context; touch a b
        tar -cf ids.tar --posix --owner=1000660000 --group=1999999999 a
        tar -rf ids.tar --posix --owner=4294967294 --group=2000000000 b
        printf 'FROM %s\nADD ids.tar /\nRUN echo more | tee /a /b\nUSER 1000660000' $base | sk image build -t app -f - .";
    alone(async || {
        let mut options = ClusterOptions { security: Security::Open, ..options(1, 1) };
        options.agent_flags.push("--userns".to_owned());
        let cluster = start(options).await;
        succeeded(script(&cluster, &format!("base={BASE}{SCRIPT}")).await);
        let seen = cluster.cli("run --image app -- echo own >/a && id -u && stat -c %u:%g /a /b").await;
        assert_eq!(seen, "1000660000\n1000660000:1999999999\n65534:65534\n");
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn an_image_runs_unless_its_build_or_import_has_objected() {
    const FOREIGN: &str = r#"
        echo '[{"Config":"config.json","RepoTags":["foreign:1"],"Layers":[]}]' >manifest.json
        import() {
            echo '{"architecture":"s390x","os":"linux","rootfs":{"type":"layers","diff_ids":['$1']}}' >config.json
            tar -c manifest.json config.json | sk image import - 2>&1
        }
        import 1 | grep 'no agent can run'
        import
        echo FROM foreign:1 | sk image build -t app - 2>&1 | grep 'is for s390x'
        sk image export app - | grep -a '"architecture":"s390x"' >/dev/null"#;
    alone(async || {
        let cluster = open_cluster(&[]).await;
        succeeded(build(&cluster, "-t app", "RUN rm -f /etc/passwd /etc/group\nUSER root:root").await);
        assert_eq!(cluster.cli("run --image app -- id -u").await, "0\n");
        let large = format!("ENV A={}\nENV A=$A$A$A$A", "a".repeat(40_000));
        for steps in [
            "USER unknown",
            "USER 0:unknown",
            "USER 4294967295",
            "WORKDIR /w\nRUN rmdir /w; touch /w",
            &large,
        ] {
            let log = succeeded(build(&cluster, "-t app", steps).await);
            assert!(log.contains("will not start"), "{log}");
        }
        let mut labels = large;
        for name in 0..7 {
            write!(labels, "\nLABEL l{name}=$A").unwrap();
        }
        build(&cluster, "-t app", &labels).await.failed_saying(&["configuration", "limit"]);
        succeeded(script(&cluster, FOREIGN).await);
    });
}
