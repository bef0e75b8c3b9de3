//! The queue for capacity serves namespaces in turns.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, by_id};
use futures::{StreamExt, stream};
use sandkeeper_client::{Client, v1};

/// Submits a job that keeps its slot until it is cancelled.
async fn submit(client: &Client) -> String {
    let long = Some(Duration::from_mins(10).try_into().unwrap());
    let command = vec!["sleep".into(), "600".into()];
    let request = v1::SubmitJobRequest {
        sandbox: Some(v1::CreateSandboxRequest { capacity_timeout: long, ..Default::default() }),
        // Unfinished jobs reserve their output limits.
        task: Some(v1::JobTask { command, time_limit: long, output_limit: 1_024, ..Default::default() }),
        ..Default::default()
    };
    client.submit_job(request).await.unwrap().job.unwrap().job_id
}

async fn cancel(client: &Client, job_id: String) {
    client.delete_job(v1::DeleteJobRequest { job_id, ..Default::default() }).await.unwrap();
}

async fn position(client: &Client, job_id: &str) -> u64 {
    client.explain(by_id(job_id)).await.unwrap().queue_position
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_overtakes_the_waiting_jobs_of_another_namespace() {
    overtake(100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the long form"]
async fn a_job_overtakes_5000_waiting_jobs_of_another_namespace() {
    overtake(5_000).await;
}

async fn overtake(backlog: u64) {
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: 1,
        slots: 1,
        server_flags: vec!["--user-create-rate=0".into()],
        security: Security::Secured,
        ..ClusterOptions::default()
    })
    .await;
    let user = async |name| {
        cluster.client_with_token(&cluster.create_token(name, v1::Role::User, name).await).with_deadline(LONG)
    };
    let (busy, quiet) = (user("busy").await, user("quiet").await);
    let running = submit(&busy).await;
    cluster.wait_phase(&running, v1::Phase::Running).await;
    let first = submit(&busy).await;
    stream::iter(2..backlog).map(|_| submit(&busy)).buffer_unordered(64).count().await;
    let last = submit(&busy).await;
    assert_eq!((position(&busy, &first).await, position(&busy, &last).await), (1, backlog));

    let (one, two) = (submit(&quiet).await, submit(&quiet).await);
    assert_eq!((position(&quiet, &one).await, position(&quiet, &two).await), (1, 3));
    assert_eq!((position(&busy, &first).await, position(&busy, &last).await), (2, backlog + 2));
    cancel(&busy, running).await;
    cluster.wait_phase(&one, v1::Phase::Running).await;
    assert_eq!(busy.job_queue(v1::GetJobQueueRequest::default()).await.unwrap().waiting, backlog);
    assert_eq!((position(&quiet, &one).await, position(&quiet, &two).await), (0, 2));

    cancel(&quiet, one).await;
    cluster.wait_phase(&first, v1::Phase::Running).await;
    assert_eq!(position(&quiet, &two).await, 1);
}
