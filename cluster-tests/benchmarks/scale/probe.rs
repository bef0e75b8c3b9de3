//! A user who keeps creating sandboxes while something happens to the cluster.

use std::time::{Duration, Instant};

use anyhow::Context;
use sandkeeper_client::{Client, v1};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::rig::{PROBE_ZONE, ZONE};
use crate::common::{create, millis_since, remove};

/// The pause between two life cycles.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs one life cycle at a time, and times its create.
pub struct Probe {
    stop: CancellationToken,
    task: JoinHandle<anyhow::Result<Vec<f64>>>,
}

impl Probe {
    pub fn start(client: Client, namespace: &'static str) -> Self {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut millis = Vec::new();
            loop {
                millis.push(life_cycle(&client, namespace).await?);
                if stopped.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
                    return Ok(millis);
                }
            }
        });
        Self { stop, task }
    }

    /// Returns the milliseconds of each create, in order. There is at least one.
    pub async fn stop(self) -> anyhow::Result<Vec<f64>> {
        self.stop.cancel();
        self.task.await?.context("a life cycle of the probe failed")
    }
}

/// Creates a sandbox on a healthy agent, and removes it. Returns the milliseconds until it was RUNNING.
async fn life_cycle(client: &Client, namespace: &str) -> anyhow::Result<f64> {
    let request = v1::CreateSandboxRequest {
        namespace: namespace.to_owned(),
        name: format!("probe-{}", Uuid::new_v4().simple()),
        command: vec!["sleep".to_owned(), "infinity".to_owned()],
        mode: v1::Mode::Strong.into(),
        agent_selector: [(ZONE.to_owned(), PROBE_ZONE.to_owned())].into(),
        ..Default::default()
    };
    let began = Instant::now();
    let id = create(client, request).await?;
    let millis = millis_since(began);
    remove(client, &id).await?;
    Ok(millis)
}
