//! The binary under test opens the data that release 0.1.0 wrote.

use std::collections::BTreeMap;

use cluster_tests::Cluster;
use sandkeeper_client::v1;
use serde_json::Value;

use crate::cli::{flags, json};
use crate::cluster_version::wait_newest;
use crate::fixture::{self, KEEP_AGENTS};
use crate::{release, retries};

#[tokio::test(flavor = "multi_thread")]
async fn inspect_reports_and_verifies_the_same_state() {
    for name in ["node", "restored"] {
        let cluster = fixture::unpack(name).await;
        let released: Value = fixture::read(&cluster, name);
        assert_eq!(released["inspect"]["--verify"]["sound"], true);
        for (options, expected) in released["inspect"].as_object().unwrap() {
            let actual = fixture::inspect(&cluster, options).await;
            assert_includes(&format!("inspect {name} {options}"), &actual, expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_the_same_records_history_and_digests() {
    for name in ["node", "restored"] {
        let mut cluster = fixture::unpack(name).await;
        let released = fixture::read::<Value>(&cluster, name)["running"].take();
        start_at_released_version(&mut cluster).await;
        assert_includes(name, &fixture::report(&cluster).await, &released);

        // The upgrade adds events and so changes the digests. Records and earlier events stay the same.
        restart_at_newest_version(&mut cluster).await;
        let mut upgraded = fixture::report(&cluster).await;
        let count = released["events"].as_array().unwrap().len();
        upgraded["events"].as_array_mut().unwrap().truncate(count);
        for part in ["cluster_id", "node_id", "sandboxes", "agents", "events", "agent_events"] {
            assert_includes(&format!("upgraded {name}.{part}"), &upgraded[part], &released[part]);
        }

        // Verification replays the released entries and compares the result with this new snapshot.
        cluster.client().trigger_snapshot().await.unwrap();
        cluster.stop_node(0);
        let verified = fixture::inspect(&cluster, "--verify").await;
        assert_eq!(verified["sound"], true, "{verified:#}");
        assert_eq!(verified["state_digest"], upgraded["capacity"]["state_digest"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_are_duplicates_before_and_after_the_version_rises() {
    let mut cluster = fixture::unpack("node").await;
    start_at_released_version(&mut cluster).await;
    assert_duplicates(&cluster).await;

    restart_at_newest_version(&mut cluster).await;
    assert_duplicates(&cluster).await;

    // The first restart replays the log, and the second one loads a snapshot of the binary under test.
    for _ in 0..2 {
        restart_at_newest_version(&mut cluster).await;
        assert_duplicates(&cluster).await;
        cluster.client().trigger_snapshot().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_restores_with_the_same_records() {
    let mut cluster = fixture::unpack("new").await;
    let released = fixture::read::<Value>(&cluster, "node")["running"].take();
    let backup = fixture::restore(&cluster).await;
    assert_eq!(backup["cluster_id"], released["cluster_id"]);
    assert_eq!(backup["revision"].to_string(), released["capacity"]["revision"].as_str().unwrap());
    for digest in ["history_digest", "state_digest"] {
        assert_eq!(backup[digest], released["capacity"][digest], "{digest}");
    }

    cluster.start_node(0);
    wait_newest(&cluster).await;
    let restored = fixture::report(&cluster).await;
    let restored_by_release = fixture::read::<Value>(&cluster, "restored")["running"].take();
    for (part, mut expected) in
        [("sandboxes", released["sandboxes"].clone()), ("agents", restored_by_release["agents"].clone())]
    {
        remove_loss(&mut expected, &restored[part]);
        assert_includes(part, &restored[part], &expected);
    }
    assert_duplicates(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_keeps_its_identity_records_and_logs() {
    let mut cluster = fixture::unpack("node").await;
    cluster.start_node(0);
    cluster.wait_leader().await;
    let client = cluster.client();
    let incarnation = async || {
        client.get_agent("a0", v1::ReadOptions::default()).await.unwrap().agent.unwrap().incarnation.unwrap()
    };
    let before = incarnation().await;
    cluster.start_agent(0);

    // `exits` exited while the agent was down: only the agent's directory holds its exit code.
    cluster.cli("wait exits --for failed").await;
    assert_eq!(json(&cluster, "get exits").await["sandbox"]["exit_code"], 7);
    assert_eq!(incarnation().await, v1::Incarnation { start: before.start + 1, ..before });
    // The directory is from an earlier boot, so the process of `running` is gone.
    cluster.cli("wait running --for failed").await;
    for (sandbox, log) in
        [("exits", "started\ndone\n"), ("running", "hello\n"), ("failed -n in-snapshot", "failed\n")]
    {
        assert_eq!(cluster.cli(&format!("logs {sandbox}")).await, log, "{sandbox}");
    }
    assert_eq!(client.list_unknown("a0").await.unwrap().sandboxes, []);

    cluster.cli("terminate running exits --wait").await;
    assert_eq!(cluster.cli("run new -- echo new").await, "new\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runtime_class_label_becomes_a_field_that_relabelling_does_not_change() {
    let mut cluster = fixture::unpack("node").await;
    cluster.start_node(0);
    assert!(wait_newest(&cluster).await >= 4, "the field needs cluster version 4");
    let class = async |cluster: &Cluster, namespace: &str| {
        json(cluster, &format!("get labelled -n {namespace}")).await["sandbox"]["runtime_class"].take()
    };
    for (namespace, labels) in [("in-snapshot", "--label runtime-class=kata"), ("in-log", "--no-labels")] {
        assert_eq!(class(&cluster, namespace).await, "gvisor");
        cluster.cli(&format!("update labelled -n {namespace} {labels}")).await;
        assert_eq!(class(&cluster, namespace).await, "gvisor");
        restart_at_newest_version(&mut cluster).await;
        assert_eq!(class(&cluster, namespace).await, "gvisor");
    }
}

async fn start_at_released_version(cluster: &mut Cluster) {
    *cluster.server_flags() =
        flags(&format!("{KEEP_AGENTS} --max-cluster-version {}", release::FIRST.cluster_version));
    cluster.start_node(0);
    cluster.wait_leader().await;
}

async fn restart_at_newest_version(cluster: &mut Cluster) {
    cluster.stop_node(0);
    *cluster.server_flags() = flags(KEEP_AGENTS);
    cluster.start_node(0);
    wait_newest(cluster).await;
}

async fn assert_duplicates(cluster: &Cluster) {
    let first: BTreeMap<String, retries::SandboxIds> = fixture::read(cluster, "retries");
    assert_eq!(first.len(), 2);
    for (namespace, ids) in &first {
        retries::assert_duplicates(cluster, namespace, ids).await;
    }
}

/// Removes the fields that a loss changes from those `expected` records that are LOST in `actual`. A restore marks agents and
/// their sandboxes so until the agents join.
fn remove_loss(expected: &mut Value, actual: &Value) {
    for (expected, actual) in expected.as_array_mut().unwrap().iter_mut().zip(actual.as_array().unwrap()) {
        if actual["phase"] == "PHASE_LOST" || actual["status"] == "AGENT_STATUS_LOST" {
            let changed = ["phase", "status", "reason", "revision", "lost_since", "recovery_paused"];
            expected.as_object_mut().unwrap().retain(|field, _| !changed.contains(&field.as_str()));
        }
    }
}

/// Asserts that two JSON values are equal, except for fields that only `actual` has.
pub fn assert_includes(path: &str, actual: &Value, released: &Value) {
    match (actual, released) {
        // These objects are maps: an added key is changed data, not a new field.
        _ if [".labels", ".envs", ".agent_selector", ".host_ports"].iter().any(|map| path.ends_with(map)) => {
            assert_eq!(actual, released, "{path}");
        }
        (Value::Object(_), Value::Object(fields)) => {
            for (name, released) in fields {
                assert_includes(&format!("{path}.{name}"), &actual[name], released);
            }
        }
        (Value::Array(actual), Value::Array(released)) => {
            assert_eq!(actual.len(), released.len(), "length of {path}");
            for (index, (actual, released)) in actual.iter().zip(released).enumerate() {
                assert_includes(&format!("{path}[{index}]"), actual, released);
            }
        }
        _ => assert_eq!(actual, released, "{path}"),
    }
}
