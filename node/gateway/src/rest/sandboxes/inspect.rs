//! A sandbox's explanation, statistics and log.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::IntoResponse;
use sandkeeper_client::{ClientError, LogStream, v1};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Path, Seconds};
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::json::sandbox::Sandbox;
use crate::rest::json::values::Time;
use crate::rest::operation::{Operation, operations};
use crate::transfer::UNBUFFERED;

/// How long the headers of a followed log wait for its first output.
const FIRST_CHUNK_WAIT: Duration = Duration::from_millis(500);
const GAP_NOTICE: &[u8] = b"\n[sandkeeper: output is missing here, because the log was rotated]\n";

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![explain_sandbox, get_stats, get_logs]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Explanation {
    sandbox: Sandbox,
    summary: String,
    /// When the sandbox entered its phase.
    since: Option<Time>,
    /// Suggested actions, best first.
    advice: Vec<String>,
    /// For a pending sandbox, what up to 100 agents of its pool lack.
    agents: Vec<AgentShortage>,
    /// For a sandbox that waits for capacity, its place among those with the same needs. 1 is next.
    queue_position: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AgentShortage {
    id: String,
    lacks: Vec<String>,
}

/// Explain why a sandbox is in its phase
///
/// A sandbox that is gone is explained from the history.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/explain", tag = "sandboxes", params(Namespace),
    responses((status = 200, body = Explanation))))]
async fn explain_sandbox(call: Call, Path(sandbox): Path<String>) -> Result<Json<Explanation>, ApiError> {
    let found = call.client().explain(call.sandbox(sandbox)).await?;
    let shortage = |v1::AgentExplained { agent_id, lacks }| AgentShortage { id: agent_id, lacks };
    Ok(Json(Explanation {
        sandbox: found.sandbox.unwrap_or_default().into(),
        summary: found.summary,
        since: Time::from_nanos(found.since),
        queue_position: (found.queue_position > 0).then_some(found.queue_position),
        advice: found.advice,
        agents: found.agents.into_iter().map(shortage).collect(),
    }))
}

/// What a sandbox uses now. A value that its agent cannot measure is null.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Stats {
    time: Option<Time>,
    /// Since the start of the current generation.
    cpu_time: Option<Seconds>,
    /// The recent usage, in thousandths of a CPU.
    cpu_millis: Option<u64>,
    memory_bytes: Option<u64>,
    peak_memory_bytes: Option<u64>,
    memory_limit_bytes: Option<u64>,
    /// The number of processes and threads.
    tasks: Option<u64>,
    oom_kills: Option<u64>,
    disks: Vec<DiskUsage>,
    /// If requested: up to 720 earlier samples, the oldest first.
    history: Vec<UsageSample>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UsageSample {
    time: Time,
    cpu_millis: u64,
    memory_bytes: Option<u64>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct StatsQuery {
    /// Also return earlier samples. The agent takes one every 5 seconds, or every minute while the sandbox is idle.
    history: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct DiskUsage {
    path: String,
    used_bytes: u64,
    size_bytes: Option<u64>,
}

/// Measure a running or suspended sandbox
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/stats", tag = "sandboxes", params(Namespace, StatsQuery),
    responses((status = 200, body = Stats))))]
async fn get_stats(call: Call<StatsQuery>, Path(sandbox): Path<String>) -> Result<Json<Stats>, ApiError> {
    let request =
        v1::GetSandboxStatsRequest { r#ref: Some(call.sandbox(sandbox)), history: call.query.history };
    let sample = |v1::UsageSample { time, cpu_millis, memory_bytes }| UsageSample {
        time: Time(time),
        cpu_millis,
        memory_bytes,
    };
    let stats = call.client().stats_with(request).await?.stats.unwrap_or_default();
    let disk = |v1::DiskUsage { path, used_bytes, size_bytes }| DiskUsage { path, used_bytes, size_bytes };
    Ok(Json(Stats {
        time: Time::from_nanos(stats.time),
        cpu_time: Seconds::from_wire(stats.cpu_time),
        cpu_millis: stats.cpu_millis,
        memory_bytes: stats.memory_bytes,
        peak_memory_bytes: stats.peak_memory_bytes,
        memory_limit_bytes: stats.memory_limit_bytes,
        tasks: stats.tasks,
        oom_kills: stats.oom_kills,
        disks: stats.disks.into_iter().map(disk).collect(),
        history: stats.history.into_iter().map(sample).collect(),
    }))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct LogQuery {
    /// Keep streaming until the sandbox stops.
    follow: bool,
    /// Only this many of the last lines. 0 means all.
    tail_lines: u32,
    /// Only output that is at most this old.
    since: Option<Seconds>,
    /// Begin each line with its time.
    timestamps: bool,
}

/// Read the output of a sandbox's main command
///
/// If the log cannot be read to its end, the response is aborted.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/logs", tag = "sandboxes", params(Namespace, LogQuery),
    responses((status = 200, body = String, content_type = "text/plain"))))]
async fn get_logs(
    State(gateway): State<Gateway>,
    call: Call<LogQuery>,
    Path(sandbox): Path<String>,
) -> Result<impl IntoResponse, ApiError> {
    let LogQuery { follow, tail_lines, since, timestamps } = call.query;
    let r#ref = Some(call.sandbox(sandbox));
    let since = since.map(Into::into);
    let request =
        v1::StreamLogsRequest { r#ref, follow, tail_lines, since, timestamps, ..Default::default() };
    let mut logs = call.client().continued_by(gateway.own_client()).logs(request).await?;
    // An agent that cannot read the log reports that in its first message, and that error should have its own status.
    let wait = if follow { FIRST_CHUNK_WAIT } else { Duration::MAX };
    let first = timeout(wait, next_chunk(&mut logs)).await.unwrap_or(Ok(Some(Vec::new())))?;
    let stopping = gateway.stopping().clone();
    let chunks = async_stream::stream! {
        let mut next = Some(Ok(first));
        while let Some(Ok(Some(chunk))) = next {
            yield Ok(chunk);
            next = stopping.run_until_cancelled(next_chunk(&mut logs)).await;
        }
        if !matches!(next, Some(Ok(None))) {
            // hyper discards what it has not sent when a body fails.
            tokio::task::yield_now().await;
            yield Err(io::Error::other("the log was not read to its end"));
        }
    };
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-store"), UNBUFFERED];
    Ok((headers, Body::from_stream(chunks)))
}

async fn next_chunk(logs: &mut LogStream) -> Result<Option<Vec<u8>>, ClientError> {
    let gaps = logs.gaps();
    let next = logs.next().await?;
    Ok(next.map(|data| if logs.gaps() > gaps { [GAP_NOTICE, &data].concat() } else { data }))
}
