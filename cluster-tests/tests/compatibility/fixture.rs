//! The archive of data that release 0.1.0 wrote, and the reports that it gave of that data.
//!
//! ```text
//! node/, node.json           a control node with a snapshot and log entries after it, and its report
//! restored/, restored.json   a control node that was restored from the backup, and its report
//! backup.sk                  a backup of `node/`
//! agent/                     the process agent `a0` of that cluster
//! retries.json               the sandbox ids that the requests of `retries` returned, by namespace
//! ```

use std::fs;

use cluster_tests::{Cluster, ClusterOptions, Process, eventually};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::{self, flags, run, text};

/// Stands for the agent's data directory in its records, which hold absolute paths.
const AGENT_DIR: &str = "@AGENT_DIR@";

/// Keeps the absent agents of the fixture from becoming LOST, which would change the state.
pub const KEEP_AGENTS: &str = "--lost-after 1h";

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/released/0.1.0.tar.gz");

/// Unpacks the archive into a cluster that is not started yet. Its only node uses the directory `node_dir`.
pub async fn unpack(node_dir: &str) -> Cluster {
    let server_flags = flags(KEEP_AGENTS);
    let options = ClusterOptions { nodes: 1, agents: 1, server_flags, ..ClusterOptions::default() };
    let mut cluster = Cluster::prepare(options).await;
    run("tar", &["--no-same-owner", "-xzf", ARCHIVE, "-C", text(cluster.folder())]).await;
    cluster.nodes[0].data_dir = cluster.folder().join(node_dir);
    cluster.agents[0].data_dir = cluster.folder().join("agent");
    let agent_dir = &cluster.agents[0].data_dir;
    for sandbox in fs::read_dir(agent_dir.join("sandboxes")).unwrap() {
        let path = sandbox.unwrap().path().join("spec.json");
        let spec = fs::read_to_string(&path).unwrap();
        fs::write(&path, spec.replace(AGENT_DIR, text(agent_dir))).unwrap();
    }
    cluster
}

/// Reads a JSON file of the unpacked archive.
pub fn read<T: DeserializeOwned>(cluster: &Cluster, name: &str) -> T {
    serde_json::from_slice(&fs::read(cluster.folder().join(format!("{name}.json"))).unwrap()).unwrap()
}

/// What the running node reports: sandboxes, agents, capacity, revision, digests and history.
pub async fn report(cluster: &Cluster) -> Value {
    let status = cluster.client().status().await.unwrap();
    let mut capacity = cli::json(cluster, "capacity").await;
    capacity.as_object_mut().unwrap().remove("header");
    let revision = capacity["revision"].as_str().unwrap().parse().unwrap();
    json!({
        "cluster_id": status.cluster_id,
        "node_id": status.node_id,
        "cluster_version": status.cluster_version,
        "capacity": capacity,
        "sandboxes": cli::json(cluster, "list -A").await["sandboxes"],
        "agents": cli::json(cluster, "agents list").await["agents"],
        "events": events(cluster, status.oldest_revision.max(1), revision).await,
        "agent_events": cli::json(cluster, "history --agent simulated").await["events"],
    })
}

/// The events of a range of revisions, as `watch` prints them.
pub async fn events(cluster: &Cluster, first: u64, last: u64) -> Vec<Value> {
    let output = tempfile::NamedTempFile::new_in(cluster.folder()).unwrap();
    let mut watch = cluster_tests::command_of(cluster.binary());
    watch.args(["watch", "-o", "json", "--from", &first.to_string(), "--servers", &cluster.nodes[0].api]);
    let _watch = Process::start(watch, output.path());
    let count = (last + 1 - first) as usize;
    eventually("`watch` prints the history", || async {
        let printed = fs::read_to_string(output.path()).unwrap();
        let events: Vec<_> =
            printed.lines().filter_map(|line| serde_json::from_str(line).ok()).take(count).collect();
        if events.len() == count { Ok(events) } else { Err(printed) }
    })
    .await
}

/// What `inspect` reports of the stopped node's directory.
pub async fn inspect(cluster: &Cluster, options: &str) -> Value {
    let mut arguments = vec!["inspect", text(&cluster.nodes[0].data_dir), "-o", "json"];
    arguments.extend(options.split_whitespace());
    let mut report: Value = serde_json::from_str(&run(cluster.binary(), &arguments).await).unwrap();
    // The path differs between runs, and the list of files is labelled in prose.
    report
        .as_object_mut()
        .unwrap()
        .retain(|key, _| !["data_dir", "files", "not_read"].contains(&key.as_str()));
    report
}

/// Restores `backup.sk` into the node's directory. Returns what `cluster restore` reports of the backup.
pub async fn restore(cluster: &Cluster) -> Value {
    let (backup, data_dir) = (cluster.folder().join("backup.sk"), text(&cluster.nodes[0].data_dir));
    let arguments =
        ["cluster", "restore", text(&backup), "--data-dir", data_dir, "--name", "n0", "-o", "json"];
    serde_json::from_str::<Value>(&run(cluster.binary(), &arguments).await).unwrap()["backup"].take()
}
