//! Requests that are sent to the release and retried after the upgrade.
//!
//! The fixture holds the digests of these requests, so they must never change. They need an agent in the pool
//! `simulated` with the label `zone=a`.

use std::collections::BTreeMap;

use cluster_tests::Cluster;
use futures::{StreamExt, stream};
use sandkeeper_client::v1;
use sandkeeper_client::v1::create_sandboxes_request::Message as Request;
use sandkeeper_client::v1::create_sandboxes_response::Message as Response;

use crate::cli::json;

/// The sandbox ids that the creates returned, by sandbox name.
pub type SandboxIds = BTreeMap<String, String>;

/// Sends the requests for the first time.
pub async fn send(cluster: &Cluster, namespace: &str) -> SandboxIds {
    send_all(cluster, namespace, false).await
}

/// Retries the requests, and asserts that each returns its first result and has no second effect.
pub async fn assert_duplicates(cluster: &Cluster, namespace: &str, first: &SandboxIds) {
    let list = format!("list -n {namespace}");
    let before = json(cluster, &list).await;
    assert_eq!(&send_all(cluster, namespace, true).await, first);
    assert_eq!(json(cluster, &list).await["sandboxes"], before["sandboxes"]);
}

async fn send_all(cluster: &Cluster, namespace: &str, retry: bool) -> SandboxIds {
    let mut ids = SandboxIds::new();
    let labelled = format!(
        "create labelled -n {namespace} --request-id single --pool simulated --agent-label zone=a \
         --image example.com/app:1 --label runtime-class=gvisor --label team=red --env LEVEL=debug \
         --working-dir /srv --cpu 250m --memory 64MiB --ttl 3650d --port 8080 --network bridge --read-only \
         --ready-http 8080/healthz --ready-delay 100ms --ready-period 200ms --ready-timeout 2s \
         --ready-failures 50 --start-timeout 1h --grace 3s --failure-policy auto-recreate \
         --recovery-timeout 1h --mode strong -- serve"
    );
    let single = json(cluster, &labelled).await;
    assert_eq!(single["duplicate"], retry, "{single}");
    ids.insert("labelled".into(), single["sandbox"]["sandbox_id"].as_str().unwrap().into());

    let batch = v1::BatchCreateSandboxesRequest {
        request_id: "batch".into(),
        namespace: namespace.into(),
        creates: (1..=3).map(|number| create(format!("batch-{number}"))).collect(),
    };
    let batch = cluster.client().batch_create(batch).await.unwrap();
    assert_eq!(batch.duplicate, retry, "{batch:?}");
    for sandbox in batch.sandboxes.into_iter().chain(create_stream(cluster, namespace, retry).await) {
        // After a restore, the sandboxes of a retry are LOST.
        if !retry {
            cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Running).await;
        }
        ids.insert(sandbox.name, sandbox.sandbox_id);
    }

    for line in [
        "update batch-1 --request-id update --label team=blue --recovery-timeout 30m",
        "reset batch-2 --request-id reset",
    ] {
        cluster.cli(&format!("-n {namespace} {line}")).await;
    }
    if !retry {
        cluster.cli(&format!("-n {namespace} wait batch-2")).await;
    }
    ids
}

/// Sends three creates on a stream, and drops the stream without acknowledging their responses.
async fn create_stream(cluster: &Cluster, namespace: &str, retry: bool) -> Vec<v1::Sandbox> {
    let open = Request::Open(v1::OpenCreateStream {
        client_id: "6f1d2c3b-4a59-4e68-8b7a-0c1d2e3f4a5b".into(),
        namespace: namespace.into(),
        resume: retry,
        acknowledged_below: 1,
    });
    let creates = [1, 2, 3].map(|sequence| {
        let create = Some(create(format!("stream-{sequence}")));
        Request::Create(v1::StreamedCreate { sequence, acknowledged_below: 1, create })
    });
    // The request stream stays open: the server forgets a client that closes it after only a minute.
    let requests = stream::iter([open]).chain(stream::iter(creates)).chain(stream::pending());
    let requests = requests.map(|message| v1::CreateSandboxesRequest { message: Some(message) });
    let mut service = cluster.raw(cluster.wait_leader().await).sandboxes();
    let mut responses = service.create_sandboxes(requests).await.unwrap().into_inner();
    let mut sandboxes = Vec::new();
    while sandboxes.len() < 3 {
        match responses.message().await.unwrap().unwrap().message.unwrap() {
            Response::Opened(_) => {}
            Response::Answer(v1::StreamedAnswer {
                result: Some(v1::streamed_answer::Result::Created(created)),
                ..
            }) => {
                assert_eq!(created.duplicate, retry, "{created:?}");
                sandboxes.extend(created.sandbox);
            }
            refused @ Response::Answer(_) => panic!("{refused:?}"),
        }
    }
    sandboxes
}

fn create(name: String) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        name,
        pool_ref: "simulated".into(),
        agent_selector: [("zone".into(), "a".into())].into(),
        image: "example.com/job:2".into(),
        command: vec!["judge".into()],
        args: vec!["--case".into(), "17".into()],
        labels: [("runtime-class".into(), "kata".into())].into(),
        ..v1::CreateSandboxRequest::default()
    }
}
