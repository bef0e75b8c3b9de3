//! Images that start before they are downloaded. Most checks are in `cluster-tests/tests/scripts/containers/on_demand.sh`.

mod faults;

use cluster_tests::store_objects::{begin_outage, files};
use cluster_tests::{Cluster, ClusterOptions, eventually, scrape};
use test_networks::alone;

use super::support::json_of;
use crate::builds::harness::{BASE, build, options, start};
use crate::oci::rootless::Dev;
use crate::steps::step;

const ON_DEMAND: &str = "--image-loading=on-demand";

async fn check(cluster: &Cluster, call: &[&str]) {
    step(cluster, "containers/on_demand.sh", call).await;
}

/// A cluster with the script's image.
async fn start_with(mut options: ClusterOptions, agent_flags: &[&str], rounds: usize) -> Cluster {
    options.server_flags.push("--index-agents=*".to_owned());
    options.agent_flags.extend(agent_flags.iter().map(|flag| (*flag).to_owned()));
    let cluster = start(options).await;
    check(&cluster, &["import_varied", &rounds.to_string()]).await;
    cluster
}

async fn start_one(agent_flags: &[&str]) -> Cluster {
    start_with(options(1, 1), agent_flags, 0).await
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn files_arrive_when_they_are_opened() {
    alone(async || {
        let cluster = start_one(&[ON_DEMAND]).await;
        check(&cluster, &["files_arrive_when_they_are_opened"]).await;
        check(&cluster, &["contents_are_stored_once_for_each_namespace"]).await;
        check(&cluster, &["an_index_needs_no_quota"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, runc, runsc, umoci, cc, attr, setcap, busybox and jq"]
fn user_namespaces_and_other_runtimes_get_the_same_files() {
    alone(async || {
        for (agent_flag, flags) in
            [("--userns", &[][..]), ("--runtime-class=other=runc", &["--runtime-class=other"])]
        {
            let cluster = start_one(&[ON_DEMAND, agent_flag]).await;
            check(&cluster, &[&["files_arrive_when_they_are_opened"], flags].concat()).await;
        }
        let cluster = start_one(&[ON_DEMAND, "--runtime-class=other=runsc"]).await;
        check(&cluster, &["gvisor_gets_the_same_files", "--runtime-class=other"]).await;
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, umoci, cc, attr, setcap, busybox and jq"]
fn features_work_on_demand_or_unpack_the_image() {
    alone(async || {
        // Each needs an agent that has not unpacked the image.
        for call in [
            &["features_work"][..],
            &["a_disk_works"],
            &["files_of_an_exited_container_are_copied"],
            &["a_mounted_image_works"],
            &["is_unpacked_whole", "run containers", "--nesting"],
            &["is_unpacked_whole", "a home", "--home-size=32MiB"],
            &["is_unpacked_whole", "keeps its files", "--keep-files"],
        ] {
            check(&start_one(&[ON_DEMAND, "--allow-nesting"]).await, call).await;
        }
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, iproute2, docker-registry, umoci, cc, attr, setcap, busybox and jq"]
fn an_agent_without_root_unpacks_the_image() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1"]).await;
        check(&dev.cluster, &["import_varied", "0"]).await;
        check(&dev.cluster, &["is_unpacked_whole", "root"]).await;
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn a_container_stops_depending_on_the_store_and_outlasts_the_setting() {
    alone(async || {
        let mut cluster = start_one(&[]).await;
        check(&cluster, &["the_rest_follows"]).await;
        let end_outage = begin_outage(&cluster);
        check(&cluster, &["equals_reference", "box"]).await;
        end_outage();

        cluster.stop_agent(0);
        cluster.agents[0].flags.push("--image-loading=whole".to_owned());
        cluster.start_agent(0);
        check(&cluster, &["eventually", "equals_reference", "box"]).await;
        check(&cluster, &["terminate", "box"]).await;
        check(&cluster, &["is_unpacked_whole", "image_loading"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn what_one_start_has_read_reaches_another_agent_ahead_of_time() {
    alone(async || {
        let mut cluster = start_with(options(1, 2), &[ON_DEMAND], 0).await;
        cluster.stop_agent(1);
        cluster.agents[1].flags.push("--listen-http=127.0.0.1:7700".to_owned());
        cluster.start_agent(1);
        check(&cluster, &["create", "first", "--agent-label=name=a0"]).await;
        check(&cluster, &["equals_reference", "first", "/data/many"]).await;
        // The agent reports the reads when the container ends, at the latest.
        check(&cluster, &["terminate", "first"]).await;
        check(&cluster, &["create", "second", "--agent-label=name=a1"]).await;
        eventually("the second agent fetches the files, which nothing opens", || async {
            let ahead = scrape("127.0.0.1:7700").await.unwrap()["sandkeeper_agent_image_ahead_bytes_total"];
            if ahead > 1_600_000.0 { Ok(()) } else { Err(format!("{ahead} bytes")) }
        })
        .await;
    });
}

#[test]
#[ignore = "needs root, crun, umoci, cc, attr, setcap, busybox and jq"]
fn contents_are_collected_only_after_their_last_container() {
    alone(async || {
        let mut cluster = start_one(&[ON_DEMAND]).await;
        let data_dir = cluster.agents[0].data_dir.clone();
        let on_agent = async |line: &str| {
            cluster.cli(&format!("agent image {line} --data-dir {}", data_dir.display())).await
        };
        let contents = || files(&data_dir.join("images/contents")).len();
        check(&cluster, &["create", "box"]).await;
        check(&cluster, &["equals_reference", "box", "/data/many"]).await;
        let before = contents();
        cluster.cli("image delete localhost:1/varied:1").await;
        cluster.cli("image prune --older-than 0s").await;
        let listed: serde_json::Value = serde_json::from_str(&on_agent("list -o json").await).unwrap();
        on_agent(&format!("remove {}", listed["images"][0]["name"].as_str().unwrap())).await;
        assert!(contents() >= before && before > 300, "{before}");
        check(&cluster, &["equals_reference", "box"]).await;

        check(&cluster, &["terminate", "box"]).await;
        // An agent collects when it starts.
        cluster.stop_agent(0);
        cluster.start_agent(0);
        eventually("only the key is left", || async {
            if contents() == 1 { Ok(()) } else { Err(format!("{} files", contents())) }
        })
        .await;
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn only_its_builder_indexes_an_image_unless_an_admin_names_agents() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        assert_eq!(build(&cluster, "-t built:1", "RUN echo text >/file").await.code, Some(0));
        let status = async |name: &str| {
            json_of(&cluster, &format!("image get {name}")).await["image"]["index_status"].to_string()
        };
        eventually("the builder has indexed its image", || async {
            let status = status("built:1").await;
            if status.contains("READY") { Ok(()) } else { Err(status) }
        })
        .await;
        assert!(status(BASE).await.contains("WAITING"));
    });
}
