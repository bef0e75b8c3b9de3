//! Reports the CPU, memory and disk use of sandboxes.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use sandkeeper_client::{Reason, v1};
use serde::{Deserialize, Serialize};

use super::sandbox;
use crate::error::ApiError;
use crate::gateway::by_id;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};

/// The most sandboxes in one request, as in E2B's API.
const MAX_SANDBOXES: usize = 100;
/// How many of them are measured at once. Each measurement takes a quarter of a second.
const CONCURRENT: usize = 16;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metric {
    timestamp: Timestamp,
    timestamp_unix: i64,
    /// 0: no limit.
    cpu_count: u64,
    /// Of the limit, or else of one CPU.
    cpu_used_pct: f64,
    mem_used: u64,
    mem_total: u64,
    mem_cache: u64,
    disk_used: u64,
    disk_total: u64,
}

/// In Unix seconds.
#[derive(Deserialize)]
pub(super) struct Interval {
    start: Option<i64>,
    end: Option<i64>,
}

/// The samples that the agent has kept, and then the current one.
pub(super) async fn history(
    caller: Caller,
    Path(id): Path<String>,
    Query(interval): Query<Interval>,
) -> Result<Json<Vec<Metric>>, ApiError> {
    let seconds = interval.start.unwrap_or(i64::MIN)..=interval.end.unwrap_or(i64::MAX);
    if seconds.is_empty() {
        return Err(ApiError::invalid("start", "must not be after end"));
    }
    let mut metrics = Box::pin(measure(&caller, &id, true)).await?;
    metrics.retain(|metric| seconds.contains(&metric.timestamp_unix));
    Ok(Json(metrics))
}

#[derive(Deserialize)]
pub(super) struct Selection {
    /// Separated by commas.
    sandbox_ids: String,
}

#[derive(Serialize)]
pub(super) struct Latest {
    sandboxes: BTreeMap<String, Metric>,
}

/// The current sample of each sandbox. Those that do not exist or do not run are left out.
pub(super) async fn latest(
    caller: Caller,
    Query(selection): Query<Selection>,
) -> Result<Json<Latest>, ApiError> {
    let ids: BTreeSet<_> = selection.sandbox_ids.split_terminator(',').map(str::to_owned).collect();
    if ids.len() > MAX_SANDBOXES {
        return Err(ApiError::invalid("sandbox_ids", format_args!("must have at most {MAX_SANDBOXES} ids")));
    }
    let latest_sample = move |id: String| {
        let caller = caller.clone();
        async move {
            match Box::pin(measure(&caller, &id, false)).await {
                Ok(mut metrics) => Ok(metrics.pop().map(|metric| (id, metric))),
                Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
                Err(error) => Err(error),
            }
        }
    };
    let samples: Vec<_> =
        stream::iter(ids).map(latest_sample).buffer_unordered(CONCURRENT).try_collect().await?;
    Ok(Json(Latest { sandboxes: samples.into_iter().flatten().collect() }))
}

/// Oldest first. The agent does not record the disk, so every sample has its current figures.
async fn measure(caller: &Caller, id: &str, with_history: bool) -> Result<Vec<Metric>, ApiError> {
    let sandbox = sandbox::find_live(caller, id).await?.sandbox;
    let is_saved = sandbox.suspension() == v1::Suspension::Saved;
    if is_saved || !matches!(sandbox.phase(), v1::Phase::Running | v1::Phase::Suspended) {
        return Ok(Vec::new());
    }
    let request = v1::GetSandboxStatsRequest { r#ref: Some(by_id(id)), history: with_history };
    let stats = match caller.client.stats_with(request).await {
        Err(error) if error.is(Reason::NotRunning) => return Ok(Vec::new()),
        measured => measured?.stats.unwrap_or_default(),
    };
    let limit = sandbox.resources.unwrap_or_default().cpu_millis().unsigned_abs();
    let disk = stats.disks.first().cloned().unwrap_or_default();
    let metric = |sample: v1::UsageSample| {
        let timestamp = sandbox::timestamp(sample.time);
        Metric {
            timestamp,
            timestamp_unix: timestamp.as_second(),
            cpu_count: limit.div_ceil(1000),
            cpu_used_pct: sample.cpu_millis as f64 * 100.0 / if limit == 0 { 1000.0 } else { limit as f64 },
            mem_used: sample.memory_bytes(),
            mem_total: stats.memory_limit_bytes(),
            mem_cache: 0,
            disk_used: disk.used_bytes,
            disk_total: disk.size_bytes(),
        }
    };
    // A warm instance has run before its owner got it.
    let started_at = sandbox::started_at(&sandbox);
    let is_earlier =
        |sample: &v1::UsageSample| sample.time < stats.time && sandbox::timestamp(sample.time) >= started_at;
    let current = v1::UsageSample {
        time: stats.time,
        cpu_millis: stats.cpu_millis(),
        memory_bytes: stats.memory_bytes,
    };
    Ok(stats.history.iter().copied().filter(is_earlier).chain([current]).map(metric).collect())
}
