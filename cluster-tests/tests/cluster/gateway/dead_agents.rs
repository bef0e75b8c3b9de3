//! E2B's creates and jobs, while an agent dies.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, eventually_for};
use futures::{StreamExt, stream};
use sandkeeper_client::{Client, v1};
use serde_json::json;

use super::e2b::{create_gated_template, until_count};
use super::harness::{Gateways, Reply, Scripts};

#[tokio::test(flavor = "multi_thread")]
async fn a_create_whose_agent_is_lost_gets_another_sandbox() {
    let server_flags = vec!["--lost-after=3s".to_owned()];
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, server_flags, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let gate = cluster.folder().join("gate");
    create_gated_template(&cluster, &gate).await;
    let body = json!({ "templateID": "gated", "timeout": 3600 });
    let created = tokio::spawn(Reply::to(gateways.http(0).json_request("POST", "/v2/sandboxes", &body)));
    let first = until_count(&cluster, 1).await.remove(0);
    // Until its agent has started it, it would only be moved.
    eventually("it has started", || async { !cluster_tests::children_of(&first.sandbox_id).is_empty() })
        .await;
    let agent = cluster.agents.iter().position(|agent| agent.name == first.agent_id).unwrap();
    cluster.kill_agent(agent);
    fs::write(&gate, "").unwrap();

    let id = created.await.unwrap().json(201)["sandboxID"].as_str().unwrap().to_owned();
    assert_ne!(cluster.wait_phase(&id, v1::Phase::Running).await.agent_id, first.agent_id);
    cluster.wait_phase(&first.sandbox_id, v1::Phase::Terminating).await;
    cluster.start_agent(agent);
    cluster.terminate_all().await;
}

/// Submits a job that appends its number to `runs`. If it begins after the kill, it must succeed.
async fn run_job(client: &Client, number: usize, runs: &Path, killed: &Path) -> bool {
    let is_after_kill = killed.exists();
    let command = ["sh", "-c", &format!("echo job-{number} >> {}", runs.display())].map(str::to_owned).into();
    let task = Some(v1::JobTask { command, time_limit: LONG.try_into().ok(), ..Default::default() });
    let job =
        client.submit_job(v1::SubmitJobRequest { task, ..Default::default() }).await.unwrap().job.unwrap();
    let finished = client.get_job(v1::GetJobRequest { job_id: job.job_id, wait: true, read: None }).await;
    let job = finished.unwrap().job.unwrap();
    assert!(
        !is_after_kill || job.result.as_ref().is_some_and(|result| result.exit_code == Some(0)),
        "{job:?}"
    );
    is_after_kill
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and Python with the pinned packages"]
async fn programs_and_jobs_that_begin_after_an_agent_is_killed_succeed() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { agents: 3, slots: 32, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let runs = cluster.folder().join("runs");
    let killed = cluster.folder().join("killed");
    let script = cluster.folder().join("start.sh");
    // The name of the working directory is the sandbox's ID.
    fs::write(&script, format!("echo \"${{PWD##*/}}\" >> {}; exec sleep 600", runs.display())).unwrap();
    cluster.cli(&format!("template create base -- sh {}", script.display())).await;
    let scripts = Scripts::new(&cluster, &gateways).env("KILLED", &killed);
    let client = cluster.client().with_deadline(LONG);
    let lines =
        || fs::read_to_string(&runs).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();

    let jobs = async {
        eventually_for(5 * LONG, "the programs have begun", || async { !lines().is_empty() }).await;
        let jobs = stream::iter(0..200).map(|number| run_job(&client, number, &runs, &killed));
        jobs.buffer_unordered(16).filter(|is_after_kill| std::future::ready(*is_after_kill)).count().await
    };
    let kill = async {
        eventually_for(5 * LONG, "some of the work has run", || async { lines().len() >= 60 }).await;
        cluster.kill_agent(0);
        fs::write(&killed, "").unwrap();
    };
    let ((), jobs_after_kill, ()) = tokio::join!(scripts.pytest(&["test_dead_agent.py"]), jobs, kill);
    assert!(jobs_after_kill >= 100, "only {jobs_after_kill} jobs began after the kill");

    // What the agent has kept, and what was moved away from it, must not start again.
    cluster.start_agent(0);
    cluster.terminate_all().await;
    let lines = lines();
    assert_eq!(lines.iter().collect::<BTreeSet<_>>().len(), lines.len(), "{lines:?}");
}
