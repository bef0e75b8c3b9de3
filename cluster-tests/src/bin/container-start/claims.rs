//! Times the claim of a warm instance and its first command, through the client library.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{by_id, eventually};
use sandkeeper_client::{Client, ExecEvent, ExecTask, v1};

use super::{WARM_UP, idle, remove};

const TEMPLATE: &str = "warm";
const POOL_SIZE: u32 = 2;

/// Returns the times until the claim's response, and those until the first output.
pub async fn measure(client: &Client, rounds: usize) -> anyhow::Result<(Vec<Duration>, Vec<Duration>)> {
    let template = v1::TemplateRef { name: TEMPLATE.to_owned(), ..Default::default() };
    let request = v1::CreateTemplateRequest {
        r#ref: Some(template.clone()),
        spec: Some(idle("")),
        warm_min: POOL_SIZE,
        warm_max: POOL_SIZE,
        ..Default::default()
    };
    client.create_template(request).await?;
    let (mut claims, mut outputs) = (Vec::new(), Vec::new());
    for round in 0..WARM_UP + rounds {
        eventually("the pool is full", || async {
            let found = client.get_template(template.clone(), v1::ReadOptions::default()).await;
            let pool = found.map_err(|error| error.to_string())?.template.and_then(|template| template.pool);
            if pool.as_ref().is_some_and(|pool| pool.ready == POOL_SIZE) {
                Ok(())
            } else {
                Err(format!("{pool:?}"))
            }
        })
        .await;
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
        remove(client, by_id(&sandbox.sandbox_id)).await?;
    }
    client.delete_template(v1::DeleteTemplateRequest { r#ref: Some(template), ..Default::default() }).await?;
    Ok((claims, outputs))
}
