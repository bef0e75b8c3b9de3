//! Times the claim of a warm instance and its first command, through the client library.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{by_id, eventually};
use sandkeeper_client::{Client, ExecEvent, ExecTask, v1};

use super::{WARM_UP, idle};
use crate::common::remove;

pub const TEMPLATE: &str = "warm";
const POOL_SIZE: u32 = 2;

fn template() -> v1::TemplateRef {
    v1::TemplateRef { name: TEMPLATE.to_owned(), ..Default::default() }
}

pub async fn create_template(client: &Client, spec: v1::CreateSandboxRequest) -> anyhow::Result<()> {
    let request = v1::CreateTemplateRequest {
        r#ref: Some(template()),
        spec: Some(spec),
        warm_min: POOL_SIZE,
        warm_max: POOL_SIZE,
        ..Default::default()
    };
    client.create_template(request).await?;
    Ok(())
}

/// Waits until the template's pool is full.
pub async fn full_pool(client: &Client) -> v1::WarmPoolStatus {
    eventually("the pool is full", || async {
        let found = client.get_template(template(), v1::ReadOptions::default()).await;
        match found.map_err(|error| error.to_string())?.template.and_then(|template| template.pool) {
            Some(pool) if pool.ready == POOL_SIZE => Ok(pool),
            pool => Err(format!("{pool:?}")),
        }
    })
    .await
}

/// Returns the times until the claim's response, and those until the first output.
pub async fn measure(client: &Client, rounds: usize) -> anyhow::Result<(Vec<Duration>, Vec<Duration>)> {
    create_template(client, idle("")).await?;
    let (mut claims, mut outputs) = (Vec::new(), Vec::new());
    for round in 0..WARM_UP + rounds {
        full_pool(client).await;
        let (name, template) = (format!("claim-{round}"), TEMPLATE.to_owned());
        let command = v1::ExecCommand { command: vec!["echo".into(), "hello".into()], ..Default::default() };
        let began = Instant::now();
        let created =
            client.create(v1::CreateSandboxRequest { name, template, ..Default::default() }).await?;
        claims.push(began.elapsed());
        let sandbox = created.sandbox.context("the create response has no sandbox")?;
        let (_input, mut output) =
            client.exec(by_id(&sandbox.sandbox_id), ExecTask::Command(command)).await?.split();
        let first = output.next().await?;
        outputs.push(began.elapsed());
        ensure!(sandbox.claimed, "{} started cold, although the pool was full", sandbox.name);
        ensure!(matches!(first, ExecEvent::Stdout(_)), "the first event is {first:?}");
        remove(client, &sandbox.sandbox_id).await?;
    }
    client
        .delete_template(v1::DeleteTemplateRequest { r#ref: Some(template()), ..Default::default() })
        .await?;
    Ok((claims, outputs))
}
