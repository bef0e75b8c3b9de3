//! Watches directories: as a stream, or with a watcher that the sandbox keeps.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use sandkeeper_client::Reason;
use sandkeeper_client::v1::{self, FileEventType};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::entry::Entry;
use super::target::{call, directory};
use super::words::Operation;
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{self, EnvdError, Enveloped, KeepAlive, Timeout, Unary};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::Json;

/// `allowNetworkMounts` needs no field, because no mount is refused.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct WatchRequest {
    path: String,
    recursive: bool,
    #[serde(alias = "include_entry")]
    include_entry: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct WatcherRequest {
    #[serde(alias = "watcher_id")]
    watcher_id: String,
}

#[derive(Serialize)]
pub(super) struct EventsResponse {
    events: Vec<Event>,
}

/// The message `FilesystemEvent`.
#[derive(Serialize)]
struct Event {
    /// The path below the watched directory.
    name: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<Entry>,
}

/// Converts an event below the directory `top`.
fn convert(top: &str, event: &v1::FileEvent) -> Result<Vec<Event>, EnvdError> {
    let types: &[_] = match event.r#type() {
        // envd writes a file in place, and code for the SDKs waits for these events.
        FileEventType::Created if event.has_content => {
            &["EVENT_TYPE_CREATE", "EVENT_TYPE_CHMOD", "EVENT_TYPE_WRITE"]
        }
        FileEventType::Created => &["EVENT_TYPE_CREATE"],
        FileEventType::Modified => &["EVENT_TYPE_WRITE"],
        FileEventType::Removed => &["EVENT_TYPE_REMOVE"],
        FileEventType::Moved => &["EVENT_TYPE_RENAME"],
        FileEventType::AttributesChanged => &["EVENT_TYPE_CHMOD"],
        FileEventType::Unspecified => &[],
        // envd has no such event.
        FileEventType::Overflow => {
            let message =
                "events were lost, because they came faster than they were read; list the directory again";
            return Err(ApiError::new(Reason::EventsLost, message).into());
        }
    };
    let name = event.path.strip_prefix(top).unwrap_or(&event.path).trim_start_matches('/');
    let name = if name.is_empty() { "." } else { name };
    let entry = || event.file.clone().map(Entry::from);
    Ok(types.iter().map(|kind| Event { name: name.to_owned(), r#type: kind, entry: entry() }).collect())
}

pub(super) async fn stream(
    State(gateway): State<Gateway>,
    access: SandboxAccess,
    KeepAlive(keepalive): KeepAlive,
    Timeout(limit): Timeout,
    Enveloped(request): Enveloped<WatchRequest>,
) -> Result<Response, EnvdError> {
    let mut expired = Box::pin(sleep(limit.unwrap_or(Duration::MAX)));
    let file = Some(directory(&access, &request.path));
    // Events have absolute paths, and envd names them relative to the watched directory.
    let stat = v1::StatFileRequest { file: file.clone(), follow_links: true };
    let top = call(&access, || access.client.stat_file(stat.clone())).await;
    let top =
        top.map_err(|error| Operation::Watch.reword(&request.path, error))?.file.unwrap_or_default().path;
    let request =
        v1::WatchFilesRequest { file, recursive: request.recursive, describe: request.include_entry };
    let mut watch = call(&access, || access.client.watch_files(request.clone())).await?;
    Ok(connect::stream(async_stream::try_stream! {
        yield json!({ "start": {} });
        loop {
            let next = tokio::select! {
                next = timeout(keepalive, watch.next()) => Ok(next),
                () = &mut expired => {
                    let message = "the watch has reached its timeout";
                    Err(ApiError::new(Reason::DeadlineExceeded, message))
                }
                () = gateway.stopping().cancelled() => {
                    let message = "the gateway is shutting down; watch the directory again";
                    Err(ApiError::new(Reason::Unavailable, message))
                }
            };
            let Ok(events) = next? else {
                yield json!({ "keepalive": {} });
                continue;
            };
            let Some(events) = events? else { break };
            for event in events {
                for converted in convert(&top, &event)? {
                    yield json!({ "filesystem": converted });
                }
            }
        }
    }))
}

pub(super) async fn create(
    access: SandboxAccess,
    Unary(request): Unary<WatchRequest>,
) -> Result<Json<Value>, EnvdError> {
    let create = v1::CreateWatcherRequest {
        file: Some(directory(&access, &request.path)),
        recursive: request.recursive,
        describe: request.include_entry,
    };
    let created = call(&access, || access.client.create_watcher(create.clone())).await;
    let created = created.map_err(|error| Operation::Watch.reword(&request.path, error))?;
    Ok(Json(json!({ "watcherId": created.watcher_id })))
}

pub(super) async fn poll(
    access: SandboxAccess,
    Unary(request): Unary<WatcherRequest>,
) -> Result<Json<EventsResponse>, EnvdError> {
    let request =
        v1::PollWatcherRequest { sandbox: Some(access.sandbox.clone()), watcher_id: request.watcher_id };
    let polled = call(&access, || access.client.poll_watcher(request.clone())).await?;
    let top = polled.file.unwrap_or_default().path;
    let mut events = Vec::new();
    for event in &polled.events {
        events.extend(convert(&top, event)?);
    }
    Ok(Json(EventsResponse { events }))
}

pub(super) async fn remove(
    access: SandboxAccess,
    Unary(request): Unary<WatcherRequest>,
) -> Result<Json<Value>, EnvdError> {
    let request =
        v1::RemoveWatcherRequest { sandbox: Some(access.sandbox.clone()), watcher_id: request.watcher_id };
    call(&access, || access.client.remove_watcher(request.clone())).await?;
    Ok(Json(json!({})))
}
