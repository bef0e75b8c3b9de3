//! Measures what Sandkeeper adds to a container start: from the request to RUNNING, alternating with containerd alone.
//!
//! ```text
//! cargo run --release -p cluster-tests --bin container-start -- --rounds 200
//! ```
#![allow(clippy::print_stdout, reason = "the program prints a report")]

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use cluster_tests::{Cluster, ClusterOptions, by_id, shell};
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use containerd_api::Client as Containerd;
use containerd_api::services::containers::v1::{
    Container, CreateContainerRequest, DeleteContainerRequest, GetContainerRequest,
};
use containerd_api::services::snapshots::v1::{
    PrepareSnapshotRequest, RemoveSnapshotRequest, StatSnapshotRequest,
};
use containerd_api::services::tasks::v1::{CreateTaskRequest, DeleteTaskRequest, KillRequest, StartRequest};
use sandkeeper_client::{Client, v1};
use serde_json::Value;
use test_containerd::{BUSYBOX, NAMESPACE};

const SNAPSHOTTER: &str = "overlayfs";
/// Before anything counts: caches are filled, and connections opened.
const WARM_UP: usize = 5;

/// Compare the time to start a container through Sandkeeper and through containerd alone
#[derive(Debug, Parser)]
#[command(name = "container-start")]
struct Args {
    /// Number of containers to start each way
    #[arg(long, default_value_t = 100)]
    rounds: usize,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    ensure!(args.rounds > 0, "--rounds must be at least 1");
    let containerd = test_containerd::Containerd::busybox();
    let address = containerd.address().display().to_string();
    let agent_flags =
        ["--runtime", "containerd", "--containerd-address", &address].map(str::to_owned).to_vec();
    let cluster =
        Cluster::start_with(ClusterOptions { agents: 1, agent_flags, ..ClusterOptions::default() }).await;
    let client = cluster.client();
    let (model, _) = create(&client, "model").await?;
    let bare = Bare::like(Containerd::new(&containerd.address(), NAMESPACE)?, &model).await?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..args.rounds + WARM_UP {
        let (id, took) = create(&client, &format!("round-{round}")).await?;
        end(&client, &id).await?;
        let bare_took = bare.start(&format!("bare-{round}")).await?;
        if round >= WARM_UP {
            ours.push(took);
            theirs.push(bare_took);
        }
    }
    print(&mut ours, &mut theirs);
    cluster.terminate_all().await;
    Ok(())
}

/// From the request to the answer that it runs.
async fn create(client: &Client, name: &str) -> anyhow::Result<(String, Duration)> {
    let request = v1::CreateSandboxRequest {
        image: BUSYBOX.to_owned(),
        mode: v1::Mode::Strong.into(),
        ..shell(name, "exec sleep 6000")
    };
    let begun = Instant::now();
    let answer = client.create(request).await?;
    let took = begun.elapsed();
    Ok((answer.sandbox.context("the create response has no sandbox")?.sandbox_id, took))
}

async fn end(client: &Client, sandbox_id: &str) -> anyhow::Result<()> {
    let request = v1::TerminateSandboxRequest {
        r#ref: Some(by_id(sandbox_id)),
        ..v1::TerminateSandboxRequest::default()
    };
    client.terminate(request).await?;
    while cluster_tests::get(client, sandbox_id).await?.is_some() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Starts containers like one of Sandkeeper's, and does nothing else.
struct Bare {
    client: Containerd,
    model: Container,
    spec: Value,
    parent: String,
}

impl Bare {
    async fn like(client: Containerd, sandbox_id: &str) -> anyhow::Result<Self> {
        let request = GetContainerRequest { id: sandbox_id.to_owned() };
        let mut model = client
            .containers()
            .get(request)
            .await?
            .into_inner()
            .container
            .context("containerd returned no container")?;
        // By its labels it would be Sandkeeper's.
        model.labels.clear();
        let spec = serde_json::from_slice(&model.spec.as_ref().context("the container has no spec")?.value)?;
        let request = StatSnapshotRequest { snapshotter: SNAPSHOTTER.to_owned(), key: sandbox_id.to_owned() };
        let snapshot = client
            .snapshots()
            .stat(request)
            .await?
            .into_inner()
            .info
            .context("containerd returned no snapshot")?;
        Ok(Self { client, model, spec, parent: snapshot.parent })
    }

    /// How long it takes until a container runs, which is removed then.
    async fn start(&self, id: &str) -> anyhow::Result<Duration> {
        let (key, snapshotter) = (id.to_owned(), SNAPSHOTTER.to_owned());
        let mut container = Container { id: key.clone(), snapshot_key: key.clone(), ..self.model.clone() };
        let mut spec = self.spec.clone();
        spec["linux"]["cgroupsPath"] = format!("/sandkeeper-bare/{id}").into();
        container.spec.as_mut().context("the container has no spec")?.value = serde_json::to_vec(&spec)?;
        let begun = Instant::now();
        let request = PrepareSnapshotRequest {
            snapshotter: snapshotter.clone(),
            key: key.clone(),
            parent: self.parent.clone(),
            // Or the garbage collector may take it before its container is there. containerd takes an empty label for none.
            labels: HashMap::from([("containerd.io/gc.root".to_owned(), "bare".to_owned())]),
        };
        let rootfs = self.client.snapshots().prepare(request).await?.into_inner().mounts;
        self.client.containers().create(CreateContainerRequest { container: Some(container) }).await?;
        let request = CreateTaskRequest { container_id: key.clone(), rootfs, ..CreateTaskRequest::default() };
        self.client.tasks().create(request).await?;
        let request = StartRequest { container_id: key.clone(), ..StartRequest::default() };
        self.client.tasks().start(request).await?;
        let took = begun.elapsed();
        let request =
            KillRequest { container_id: key.clone(), signal: 9, all: true, ..KillRequest::default() };
        self.client.tasks().kill(request).await?;
        while self.client.tasks().delete(DeleteTaskRequest { container_id: key.clone() }).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.client.containers().delete(DeleteContainerRequest { id: key.clone() }).await?;
        self.client.snapshots().remove(RemoveSnapshotRequest { snapshotter, key }).await?;
        Ok(took)
    }
}

fn print(ours: &mut [Duration], theirs: &mut [Duration]) {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY).set_header(["milliseconds", "p50", "p90", "p99"]);
    let millis = |times: &mut [Duration], part: usize| {
        times.sort_unstable();
        times[(times.len() * part / 100).min(times.len() - 1)].as_secs_f64() * 1e3
    };
    let [ours, theirs] = [ours, theirs].map(|times| [50, 90, 99].map(|part| millis(times, part)));
    let added = [0, 1, 2].map(|index| ours[index] - theirs[index]);
    for (name, row) in
        [("bare containerd", theirs), ("Sandkeeper, request to RUNNING", ours), ("added", added)]
    {
        let cells = row.map(|value| format!("{value:.1}"));
        table.add_row(std::iter::once(name.to_owned()).chain(cells));
    }
    println!("{table}");
}
