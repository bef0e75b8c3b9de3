//! What was done in a sandbox.

use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use crate::admission::Transfer;
use crate::error::ApiError;
use crate::request::extract::{Json, Path, Seconds};
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::json::values::{Time, convert_all, enumeration};
use crate::rest::operation::{Operation, operations};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![get_activity, delete_activity]
}

enumeration! {
    /// A `connection` is one that the egress proxy has refused.
    ActivityKind { Command, Terminal, Cell, Upload, Download, Sftp, Connection, Move, Remove, Mkdir }
}

enumeration! {
    /// `interrupted`: its caller went away before it ended. `detached`: it continues without a caller, and its end is not known yet.
    ActivityStatus { Running, Succeeded, Failed, Interrupted, Detached }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ActivityEntry {
    /// Stays the same while the entry changes.
    id: String,
    kind: Option<ActivityKind>,
    status: Option<ActivityStatus>,
    start_time: Time,
    duration: Option<Seconds>,
    /// The command line, the code, the paths or the destination.
    subject: String,
    exit_code: Option<i32>,
    /// The last 4 KiB of stdout and stderr together.
    output: String,
    output_truncated: bool,
    /// The size of the whole output, or of what was transferred.
    size_bytes: u64,
    error: String,
}

impl From<v1::ActivityEntry> for ActivityEntry {
    fn from(wire: v1::ActivityEntry) -> Self {
        let kind = ActivityKind::from_wire(wire.kind());
        let status = ActivityStatus::from_wire(wire.status());
        let start_time = Time(wire.start_time);
        let duration = Seconds::from_wire(wire.duration);
        let v1::ActivityEntry { id, subject, exit_code, output, output_truncated, size_bytes, error, .. } =
            wire;
        Self {
            id,
            kind,
            status,
            start_time,
            duration,
            subject,
            exit_code,
            output,
            output_truncated,
            size_bytes,
            error,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Activity {
    /// In the order of their start.
    entries: Vec<ActivityEntry>,
    /// Older entries may be missing.
    truncated: bool,
    /// Names each of the sandbox's agents that records nothing or was not reached.
    warnings: Vec<String>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ActivityQuery {
    /// How many of the newest entries are returned. Defaults to the maximum.
    #[cfg_attr(test, param(maximum = 1000))]
    limit: u32,
}

/// List a sandbox's commands, cells, file transfers and refused connections
///
/// This also works for a while after the sandbox has stopped or ended.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/activity", tag = "sandboxes", params(Namespace, ActivityQuery),
    responses((status = 200, body = Activity))))]
async fn get_activity(
    call: Call<ActivityQuery>,
    _transfer: Transfer,
    Path(sandbox): Path<String>,
) -> Result<Json<Activity>, ApiError> {
    let request = v1::GetActivityRequest {
        r#ref: Some(call.sandbox(sandbox)),
        limit: call.query.limit,
        ..Default::default()
    };
    let found = call.client().activity(request).await?;
    Ok(Json(Activity {
        entries: convert_all(found.entries),
        truncated: found.truncated,
        warnings: found.warnings,
    }))
}

/// Delete a sandbox's activity and the kept end of its log
///
/// Later commands are recorded again.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/sandboxes/{sandbox}/activity", tag = "sandboxes", params(Namespace),
    responses((status = 204))))]
async fn delete_activity(call: Call, Path(sandbox): Path<String>) -> Result<StatusCode, ApiError> {
    call.client().delete_activity(call.sandbox(sandbox)).await?;
    Ok(StatusCode::NO_CONTENT)
}
