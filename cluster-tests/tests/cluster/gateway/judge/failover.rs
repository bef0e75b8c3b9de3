//! A contest's worth of submissions while leaders are killed. Each run reports to a server of the test.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use cluster_tests::{ClusterOptions, LONG, eventually_for};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::super::harness::Gateways;
use super::failures::run_at_any;
use super::{assert_has, wait_counts};
use crate::builds::harness::{BASE, options, start};

const JOBS: usize = 2_000;
const CLIENTS: usize = 32;
const KILLS: usize = 10;

/// Records the first line of each connection, and confirms it.
async fn record(listener: TcpListener, runs: Arc<Mutex<Vec<String>>>) {
    loop {
        let (mut stream, mut line) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        stream.read_line(&mut line).await.unwrap();
        runs.lock().unwrap().push(line.clone());
        stream.write_all(format!("seen {line}").as_bytes()).await.unwrap();
    }
}

/// A job, and the lines that its runs report. Every second job has a compiler and cases, and some need a blob.
fn submission(number: usize, port: u16) -> (Value, Vec<String>) {
    let report = format!("nc 127.0.0.1 {port}");
    let mut job = json!({ "image": BASE, "network": "host", "command": report, "time_limit": 600 });
    if number % 100 < 2 {
        job["files"] = json!({ "large": format!("{number:6}").repeat(100_000) });
    }
    if number.is_multiple_of(2) {
        job["stdin"] = json!(format!("{number}\n"));
        return (job, vec![format!("{number}\n")]);
    }
    let lines = ["compile", "first", "second"].map(|run| format!("{number} {run}\n"));
    let case = |line| json!({ "stdin": line, "expected_output": format!("seen {line}") });
    job["compile"] = json!({ "command": format!("echo {number} compile | {report}") });
    job["cases"] = lines[1..].iter().map(case).collect();
    (job, lines.into())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and crun"]
async fn two_thousand_submissions_run_once_while_leaders_are_killed() {
    let mut cluster = start(ClusterOptions { slots: 4, ..options(3, 2) }).await;
    let gateways = Gateways::start(&cluster, 2).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, runs) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new(Vec::new())));
    tokio::spawn(record(listener, Arc::clone(&runs)));
    let (jobs, expected): (Vec<_>, Vec<_>) = (0..JOBS).map(|number| submission(number, port)).unzip();
    let expected: BTreeSet<_> = expected.into_iter().flatten().collect();

    let clients = &[gateways.http(0), gateways.http(1)];
    let submit = stream::iter(jobs).enumerate().for_each_concurrent(CLIENTS, |(number, job)| async move {
        let job = eventually_for(LONG * 5, "the cluster is available", || async {
            let reply = run_at_any(clients.to_vec(), number, job.clone()).await;
            if matches!(reply.status, 503 | 504) { Err(reply.text) } else { Ok(reply.json(200)) }
        })
        .await;
        assert_has(&job, json!({ "status": "exited" }));
        if number.is_multiple_of(2) {
            assert_has(&job, json!({ "stdout": format!("seen {number}\n") }));
        } else {
            assert_has(&job, json!({ "summary": { "verdict": "accepted", "accepted": 2, "total": 2 } }));
            assert_eq!(job["cases"][1]["stdout"], format!("seen {number} second\n"));
        }
    });
    let kill = async {
        for kill in 1..=KILLS {
            let due = expected.len() * kill / (KILLS + 1);
            eventually_for(LONG * 5, &format!("{due} runs have reported"), || async {
                let count = runs.lock().unwrap().len();
                if count >= due { Ok(()) } else { Err(format!("{count} runs")) }
            })
            .await;
            let leader = cluster.wait_leader().await;
            cluster.kill_node(leader);
            cluster.wait_leader().await;
            cluster.start_node(leader);
        }
    };
    tokio::join!(submit, kill);

    for http in clients {
        wait_counts(http, [8, 0, 0, 8]).await;
        assert_eq!(http.get("/sandbox/jobs?limit=1").await.json(200)["total"], JOBS);
    }
    cluster.wait_identical().await;
    let mut missing = expected;
    for run in runs.lock().unwrap().iter() {
        assert!(missing.remove(run), "{run:?} ran twice");
    }
    assert!(missing.is_empty(), "{missing:?} did not run");
}
