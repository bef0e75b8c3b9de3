//! The status and the log of a build.

use sandkeeper_client::v1::{self, BuildLogKind, BuildStatus};
use sandkeeper_client::{ClientError, Code, Reason};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use super::build::Notes;
use super::dockerfile::{self, Layout};
use super::order::Order;
use crate::e2b::api::{catalog, sandbox};
use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};

/// The most log entries in one response.
const MAX_ENTRIES: usize = 1000;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Position {
    logs_offset: u64,
    limit: Option<usize>,
}

#[derive(Serialize)]
struct Entry {
    timestamp: String,
    level: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<String>,
}

impl Entry {
    fn new(entry: v1::BuildLogEntry, layout: &Layout) -> Self {
        let instruction = |text: String| dockerfile::describe(&text).unwrap_or(text);
        let (level, message) = match entry.kind() {
            BuildLogKind::Step => ("info", instruction(entry.text)),
            BuildLogKind::CachedStep => ("info", format!("CACHED {}", instruction(entry.text))),
            kind if kind == BuildLogKind::Warning || entry.text.starts_with("warning: ") => {
                ("warn", entry.text)
            }
            _ => ("info", entry.text),
        };
        Self {
            timestamp: sandbox::timestamp(entry.time).to_string(),
            level,
            message,
            step: layout.step(entry.line),
        }
    }
}

/// In E2B's API, `waiting` means that the steps have not arrived.
pub(super) fn name(build: &v1::Build) -> &'static str {
    match build.status() {
        BuildStatus::Unspecified => "waiting",
        BuildStatus::Waiting | BuildStatus::Running => "building",
        BuildStatus::Succeeded => "ready",
        BuildStatus::Failed => "error",
    }
}

pub(super) async fn get(
    caller: Caller,
    Path((id, build_id)): Path<(String, Uuid)>,
    Query(position): Query<Position>,
) -> Result<Json<Value>, ApiError> {
    let request = v1::ReadBuildLogRequest {
        r#ref: Some(catalog::build_ref(&caller, &build_id.to_string())),
        // The first entry is the gateway's own.
        offset: position.logs_offset.saturating_sub(1),
        wait: false,
    };
    let log = catalog::unless(Reason::BuildNotFound, read(&caller, request).await)?.unwrap_or_default();
    if log.build.is_none() {
        Order::read(&caller, build_id).await?;
    }
    let first = log.build.as_ref().filter(|_| position.logs_offset == 0).map(introduction);
    let build = log.build.unwrap_or_default();
    let layout = Notes::from_build(&build).layout;
    let entries =
        first.into_iter().chain(log.entries).take(position.limit.unwrap_or(MAX_ENTRIES).min(MAX_ENTRIES));
    let entries: Vec<_> = entries.map(|entry| Entry::new(entry, &layout)).collect();
    let logs: Vec<_> = entries.iter().map(|entry| &entry.message).collect();
    let mut response = json!({
        "templateID": id, "buildID": build_id, "status": name(&build), "logs": logs, "logEntries": entries,
    });
    if let Some(failure) = &build.failure {
        response["reason"] = reason(failure, &layout);
    } else if !build.reason.is_empty() {
        response["reason"] = json!({ "message": build.reason });
    }
    Ok(Json(response))
}

/// The SDKs give up at the first error, so a build whose log is unreachable is reported without new entries.
async fn read(
    caller: &Caller,
    request: v1::ReadBuildLogRequest,
) -> Result<v1::ReadBuildLogResponse, ClientError> {
    let target = request.r#ref.clone().unwrap_or_default();
    match caller.client.read_build_log(request).await {
        Err(error) if matches!(error.code(), None | Some(Code::Unavailable | Code::DeadlineExceeded)) => {
            let build = caller.client.get_build(target, v1::ReadOptions::default()).await?.build;
            Ok(v1::ReadBuildLogResponse { build, ..Default::default() })
        }
        result => result,
    }
}

fn introduction(build: &v1::Build) -> v1::BuildLogEntry {
    let waiting =
        if build.reason.is_empty() { String::new() } else { format!(" (waiting: {})", build.reason) };
    let text = format!("Building the Sandkeeper template {}{waiting}", build.templates.join(", "));
    v1::BuildLogEntry { time: build.create_time, text, ..Default::default() }
}

/// Names the step instead of the line, because the user has never seen the Dockerfile.
fn reason(failure: &v1::BuildFailure, layout: &Layout) -> Value {
    let Some(step) = layout.step(failure.line) else { return json!({ "message": failure.message }) };
    let message = failure.message.replacen(&format!("line {}", failure.line), &format!("step {step}"), 1);
    json!({ "message": dockerfile::describe(&message).unwrap_or(message), "step": step })
}
