//! Helpers that several measurements share.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Cluster, by_id, eventually_for, quantile, scrape};
use comfy_table::presets::ASCII_MARKDOWN;
use comfy_table::{Row, Table};
use indicatif::{ProgressBar, ProgressStyle};
use sandkeeper_client::{Client, v1};
use serde::Serialize;

/// The time limit for all agents to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_mins(5);

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the repository")
}

/// Splits a string of flags.
pub fn words(flags: &str) -> Vec<String> {
    flags.split_whitespace().map(str::to_owned).collect()
}

/// The flags with which one process simulates `count` agents.
pub fn simulated_agents(count: u64) -> Vec<String> {
    words(&format!("--runtime simulated --count {count}"))
}

/// Waits until every running node has a session with every agent, and sees all as READY.
pub async fn wait_for_agents(cluster: &Cluster, agents: u64) {
    eventually_for(CONNECT_TIMEOUT, "all agents are connected", || async {
        for index in cluster.running() {
            let metrics = scrape(&cluster.nodes[index].http).await?;
            let value = |name: &str| metrics.get(name).copied().unwrap_or_default() as u64;
            let sessions = value("sandkeeper_agent_sessions");
            let ready = value(r#"sandkeeper_agents{status="READY"}"#);
            if sessions != agents || ready != agents {
                return Err(format!("n{index} has sessions with {sessions}, and {ready} are READY"));
            }
        }
        Ok(())
    })
    .await;
}

/// Creates a sandbox, and returns its ID.
pub async fn create(client: &Client, request: v1::CreateSandboxRequest) -> anyhow::Result<String> {
    let created = client.create(request).await?;
    Ok(created.sandbox.context("the create response has no sandbox")?.sandbox_id)
}

/// Terminates a sandbox, without waiting until it is gone.
pub async fn terminate(client: &Client, id: &str) -> anyhow::Result<()> {
    client.terminate(v1::TerminateSandboxRequest { r#ref: Some(by_id(id)), ..Default::default() }).await?;
    Ok(())
}

/// Terminates a sandbox, and waits until it is gone.
pub async fn remove(client: &Client, id: &str) -> anyhow::Result<()> {
    terminate(client, id).await?;
    until_gone(client, by_id(id)).await
}

pub async fn until_gone(client: &Client, target: v1::SandboxRef) -> anyhow::Result<()> {
    match client.wait(target, [v1::Phase::Gone]).await {
        Err(error) if error.reason() != Some("SANDBOX_NOT_FOUND") => Err(error.into()),
        _ => Ok(()),
    }
}

pub fn millis_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}

/// Sorts the values, and returns their [`quantile`].
pub fn rank(values: &mut [f64], share: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    quantile(values, share)
}

/// The median and the range of the ratios of values that were measured in turns.
pub fn ratios(numerators: &[f64], denominators: &[f64]) -> String {
    let mut ratios: Vec<_> =
        numerators.iter().zip(denominators).map(|(above, below)| above / below).collect();
    let [median, least, most] = [0.5, 0.0, 1.0].map(|share| rank(&mut ratios, share));
    format!("{median:.2} ({least:.2}–{most:.2})")
}

/// A progress bar for a measurement that begins by starting a cluster.
pub fn progress_bar(steps: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {human_pos}/{human_len} {elapsed} {msg}")
        .expect("the template is a constant that is well-formed");
    ProgressBar::new(steps).with_style(style).with_message("starting a cluster")
}

/// An empty table in Markdown, for pasting into the manual.
pub fn new_table(header: impl Into<Row>) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN).set_header(header);
    table
}

/// Prints either the report as JSON, or its text.
pub fn print_report(json: bool, report: &impl Serialize, text: impl Display) -> anyhow::Result<()> {
    println!("{}", if json { serde_json::to_string_pretty(report)? } else { text.to_string() });
    Ok(())
}
