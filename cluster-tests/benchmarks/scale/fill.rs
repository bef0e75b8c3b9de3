//! Creates the sandboxes that fill the cluster.

use std::ops::Range;

use anyhow::Context;
use sandkeeper_client::{Client, v1};
use tokio::task::JoinSet;

use super::rig::{NAMESPACE, Rig};

/// The number of create streams.
const STREAMS: usize = 4;
/// The most unanswered creates of a stream.
const IN_FLIGHT: u64 = 512;
/// The number of values of the label `team`.
pub const TEAMS: u64 = 100;

/// Creates sandboxes until the started agents have their share. They may not run yet.
pub async fn create_missing(rig: &mut Rig) -> anyhow::Result<()> {
    let numbers = rig.filled..rig.sandboxes();
    let leader = rig.cluster.wait_leader().await;
    let mut streams = JoinSet::new();
    for stream in 0..STREAMS {
        // Every node serves a stream, as behind a load balancer.
        let count = rig.cluster.nodes.len();
        let nodes: Vec<_> = (0..count).map(|step| (leader + stream + step) % count).collect();
        let client = rig.cluster.client_of(&nodes).with_deadline(super::rig::TIMEOUT);
        streams.spawn(create(client, numbers.start + stream as u64..numbers.end));
    }
    while let Some(result) = streams.join_next().await {
        result??;
    }
    rig.filled = numbers.end;
    Ok(())
}

/// Creates every [`STREAMS`]th sandbox of the range.
async fn create(client: Client, numbers: Range<u64>) -> anyhow::Result<()> {
    let mut stream = client.create_stream(NAMESPACE);
    let mut numbers = numbers.step_by(STREAMS);
    let mut unanswered = 0;
    loop {
        if unanswered < IN_FLIGHT
            && let Some(number) = numbers.next()
        {
            stream.send(request(number)).await.context("the create stream has ended")?;
            unanswered += 1;
        } else if unanswered > 0 {
            stream.next().await.context("the create stream has ended")??.result?;
            unanswered -= 1;
        } else {
            return Ok(());
        }
    }
}

/// Sandboxes come in three sizes, so that a wrong sum of allocations cannot hide behind their number.
fn request(number: u64) -> v1::CreateSandboxRequest {
    let size = (1 + number % 3).cast_signed();
    v1::CreateSandboxRequest {
        name: format!("sandbox-{number}"),
        image: "python:3.13".to_owned(),
        command: vec!["sleep".to_owned(), "infinity".to_owned()],
        resources: Some(v1::Resources {
            cpu_millis: Some(250 * size),
            memory_bytes: Some((256 << 20) * size),
        }),
        labels: [("team".to_owned(), format!("t{}", number % TEAMS))].into(),
        ..Default::default()
    }
}
