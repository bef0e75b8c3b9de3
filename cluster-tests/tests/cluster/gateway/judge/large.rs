//! Inputs and results that move through blobs.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions};
use sandkeeper_client::v1;
use serde_json::json;

use super::super::harness::{Gateways, Reply};
use super::{assert_has, run, wait_counts};

const MIB: usize = 1 << 20;

async fn start_with_store(agents: usize) -> Cluster {
    let (agent_flags, volumes) = (vec!["--runtime=process".to_owned()], Some(VolumeOptions::default()));
    Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents,
        slots: 1,
        agent_flags,
        volumes,
        ..Default::default()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_data_passes_within_the_memory_of_the_gateway() {
    let cluster = start_with_store(1).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0].push("--max-body-memory=15MiB".to_owned());
    gateways.restart(0).await;
    let http = gateways.http(0);

    let (input, file) = ("\"[1,2],\\é\n".repeat(160_000), "f".repeat(100_000));
    let blob = Reply::to(http.request("POST", "/v1/blobs").body("#!/bin/sh\ncat; cp a b")).await.json(201);
    let job = json!({
        "command": "./main", "stdin": input, "output_limit": "4MiB", "collect": ["b"],
        "files": { "main": { "blob": blob["digest"], "executable": true }, "a": file },
    });
    let keyed = || {
        Reply::to(
            http.json_request("POST", "/sandbox/reserve?wait=true", &job).header("Idempotency-Key", "key"),
        )
    };
    let full = keyed().await.json(200);
    assert!(full["stdout"] == input && full["files"]["b"]["text"] == file, "{:.1000}", full.to_string());
    assert_eq!(full["stdout_truncated"], false);
    assert_eq!(keyed().await.json(200)["id"], full["id"]);
    let path = format!("/sandbox/jobs/{}", full["id"].as_str().unwrap());
    assert_eq!(http.get(&path).await.json(200), full);
    assert_eq!(http.get(&format!("{path}?brief=true")).await.json(200)["stdout_truncated"], true);

    let counted = run(&http, &json!({ "command": "wc -l", "stdin": { "blob": blob["digest"] } })).await;
    assert_has(&counted, json!({ "stdout": "1\n" }));
    let other = http.with_token(&cluster.create_token("other", v1::Role::User, "other").await);
    let foreign = json!({ "command": "cat", "stdin": { "blob": blob["digest"] } });
    assert_eq!(other.post("/sandbox/reserve", &foreign).await.json(404)["reason"], "BLOB_NOT_FOUND");

    let body = |size: usize| json!({ "command": ":", "stdin": "x".repeat(size - r#"{"command":":","stdin":""}"#.len()) });
    let refused = http.post("/sandbox/reserve", &body(3 * MIB + 1)).await;
    assert!(refused.status == 413 && refused.text.contains("POST /v1/blobs"), "{}", refused.text);
    // Each NUL takes 6 bytes of JSON.
    let zeros = json!({ "command": "head -c 2500000 /dev/zero", "output_limit": "4MiB" });
    let refused = http.post("/sandbox/reserve?wait=true", &zeros).await;
    assert_eq!((refused.status, refused.header("should-retry")), (429, "false"));
    assert!(refused.text.contains("GET /sandbox/jobs/") && refused.text.contains("max_body_memory"));

    // The largest body takes the namespace's whole share, but not while its request waits.
    let blocker = super::submit(&http, &json!({ "command": "sleep 600", "time_limit": 600 })).await;
    let largest = body(3 * MIB);
    let (waited, ()) = tokio::join!(run(&http, &largest), async {
        wait_counts(&http, [0, 1, 1, 1]).await;
        super::submit(&http, &largest).await;
        http.delete(&blocker).await.json(204);
    });
    assert_has(&waited, json!({ "status": "exited" }));
}

#[tokio::test(flavor = "multi_thread")]
async fn submissions_with_the_same_cases_share_one_blob() {
    let cluster = start_with_store(0).await;
    let client = cluster.client();
    let data = |number: usize| v1::JobData { content: format!("{number:400}").into(), blob: None };
    let case = |number| v1::JobCase {
        stdin: Some(data(number)),
        expected_output: Some(data(number * 2)),
        ..Default::default()
    };
    let pack = async |source: &str, cases: usize| {
        let files = vec![v1::JobFile { content: source.repeat(20_000).into(), ..Default::default() }];
        let task = v1::JobTask { files, cases: (0..cases).map(case).collect(), ..Default::default() };
        let mut request = v1::SubmitJobRequest { task: Some(task), ..Default::default() };
        client.pack_job(&mut request).await.unwrap();
        request.task.unwrap()
    };
    assert_eq!(pack("small", 1).await.cases, [case(0)]);
    let (first, second) = (pack("one", 1_000).await, pack("another", 1_000).await);
    assert_eq!(first.cases, second.cases);
    assert_ne!(first.files[0].blob, second.files[0].blob);
    let digest = |data: &v1::JobData| data.blob.clone().unwrap().digest;
    for number in [0, 500, 999] {
        let packed = first.cases[number].expected_output.as_ref().unwrap();
        assert_eq!(digest(packed), digest(first.cases[0].stdin.as_ref().unwrap()));
        assert_eq!(client.read_job_data("default", packed).await.unwrap(), data(number * 2).content);
    }
}
