//! A quota's defaults and a shared template, with real containers.

use std::fs;

use sandkeeper_client::v1::Role;
use serde_json::json;

use super::command_line::{assert_shows, json, wait_warm};
use crate::gateway::harness::{Containers, IMAGE};

const FILL_MEMORY: &str = "dd if=/dev/zero of=/dev/null bs=200M count=1";
const FILL_DISK: &str = "dd if=/dev/zero of=/home/user/big bs=1M count=64 conv=fsync";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, bash-static and loop devices"]
async fn a_default_memory_and_disk_are_enforced_and_counted_also_for_a_job() {
    let Containers { cluster, gateways, .. } = &Containers::start().await;
    cluster.cli("quota set --default --default-memory 96MiB --default-disk 32MiB").await;
    cluster.cli(&format!("create box -n team --image {IMAGE} --mode strong -- exec sleep 600")).await;
    assert_shows(&cluster.cli("quota get -n team").await, &["96MiB/unlimited 32MiB/unlimited"]);
    assert_shows(
        &cluster.try_cli(&format!("exec box -n team -- {FILL_DISK}")).await.stderr,
        &["No space left"],
    );
    let killed = cluster.try_cli(&format!("run -n team --image {IMAGE} -- {FILL_MEMORY}")).await;
    assert_shows(&killed.stderr, &["out of memory"]);

    let http = gateways.http(0);
    let job = async |script: &str, wait: bool| {
        let body = json!({"image": IMAGE, "command": script, "time_limit": 600});
        http.post(&format!("/sandbox/reserve?wait={wait}"), &body).await
    };
    assert_eq!(job(FILL_MEMORY, true).await.json(200)["status"], "memory_limit");
    assert_shows(&job(FILL_DISK, true).await.json(200).to_string(), &["No space left"]);

    let usage = json(cluster, "usage -A --since 1d").await;
    for (index, namespace) in ["default", "team"].into_iter().enumerate() {
        let record = &usage["records"][index];
        let mebibytes = |field: &str| {
            record[field].as_f64().unwrap() / record["sandbox_seconds"].as_f64().unwrap() / f64::from(1 << 20)
        };
        assert_eq!(record["namespace"], namespace);
        assert!((mebibytes("memory_byte_seconds") - 96.0).abs() < 0.01, "{record}");
        // A disk exists for at least as long as its sandbox's allocation.
        assert!(mebibytes("storage_byte_seconds") > 31.99, "{record}");
    }
    for total in ["--storage 31MiB", "--storage unlimited --memory 95MiB"] {
        cluster.cli(&format!("quota set {total}")).await;
        assert_eq!(job("true", false).await.json(429)["reason"], "QUOTA_EXCEEDED");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and bash-static"]
async fn a_user_runs_a_command_a_job_and_a_solution_in_a_shared_template() {
    let Containers { cluster, gateways, .. } = &Containers::start().await;
    let user = cluster.create_token("ada", Role::User, "team").await;
    cluster.cli("template update base --warm-min 1").await;
    cluster.cli("template share base").await;
    wait_warm(cluster, "base").await;
    assert_eq!(cluster.cli_with_token(&user, "run --template default/base -- echo 42").await, "42\n");

    let (http, job) =
        (gateways.http(0).with_token(&user), json!({"template": "default/base", "command": "echo 42"}));
    assert_eq!(http.post("/sandbox/reserve?wait=true", &job).await.json(200)["stdout"], "42\n");

    let tests = cluster.folder().join("tests");
    fs::create_dir(&tests).unwrap();
    for (name, text) in [("1.in", "21\n"), ("1.ans", "42\n"), ("../double.sh", "read n; echo $((2 * n))")] {
        fs::write(tests.join(name), text).unwrap();
    }
    let judge = format!("judge {0}/../double.sh --tests {0} --template default/base", tests.display());
    cluster.cli_with_token(&user, &judge).await;
}
