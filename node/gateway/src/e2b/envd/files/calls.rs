//! The calls that describe, list, create, move and remove files.

use axum::http::StatusCode;
use sandkeeper_client::{Reason, v1};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entry::Entry;
use super::target::{call, directory, file, required};
use super::words::Operation;
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{EnvdError, Unary};
use crate::e2b::envd::home::from_home;
use crate::error::ApiError;
use crate::request::extract::Json;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PathRequest {
    path: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListRequest {
    path: String,
    depth: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MoveRequest {
    source: String,
    destination: String,
}

#[derive(Serialize)]
pub(super) struct EntryResponse {
    entry: Entry,
}

#[derive(Serialize)]
pub(super) struct ListResponse {
    entries: Vec<Entry>,
}

fn described(file: Option<v1::FileInfo>) -> Json<EntryResponse> {
    Json(EntryResponse { entry: file.unwrap_or_default().into() })
}

/// Whether the path does not exist. That includes a path that leads through a regular file.
fn is_missing(EnvdError(error): &EnvdError) -> bool {
    error.status == StatusCode::NOT_FOUND || error.cause == v1::ErrorCause::NotADirectory
}

pub(super) async fn stat(
    access: SandboxAccess,
    Unary(request): Unary<PathRequest>,
) -> Result<Json<EntryResponse>, EnvdError> {
    let stat = v1::StatFileRequest { file: Some(file(&access, &request.path)), follow_links: false };
    let found = call(&access, || access.client.stat_file(stat.clone())).await;
    match found.map_err(|error| Operation::Stat.reword(&request.path, error)) {
        Ok(found) => Ok(described(found.file)),
        Err(error) if is_missing(&error) => Err(ApiError::not_found(error.0.message).into()),
        Err(error) => Err(error),
    }
}

pub(super) async fn list(
    access: SandboxAccess,
    Unary(request): Unary<ListRequest>,
) -> Result<Json<ListResponse>, EnvdError> {
    let list = v1::ListFilesRequest { file: Some(directory(&access, &request.path)), depth: request.depth };
    let listed = call(&access, || access.client.list_files(list.clone())).await;
    let listed = listed.map_err(|error| Operation::List.reword(&request.path, error))?;
    if listed.truncated {
        let problem =
            format!("has more than {} entries; use a smaller depth or a subdirectory", listed.files.len());
        return Err(ApiError::invalid("path", problem).into());
    }
    Ok(Json(ListResponse { entries: listed.files.into_iter().map(Entry::from).collect() }))
}

/// Creates missing parents, and reports a directory that exists.
pub(super) async fn make_directory(
    access: SandboxAccess,
    Unary(request): Unary<PathRequest>,
) -> Result<Json<EntryResponse>, EnvdError> {
    let target = Some(file(&access, required("path", &request.path)?));
    let make = |parents| {
        access.client.make_directory(v1::MakeDirectoryRequest { file: target.clone(), mode: None, parents })
    };
    // With `parents`, FileService would accept an existing directory.
    match call(&access, || make(false)).await {
        Ok(made) => Ok(described(made.file)),
        Err(error) if is_missing(&error) => {
            let made = call(&access, || make(true)).await;
            Ok(described(made.map_err(|error| Operation::MakeDirectory.reword(&request.path, error))?.file))
        }
        Err(error) if error.0.reason == Reason::ExistsInSandbox => {
            // The SDKs treat this error as success, so any other file in the way must give a different one.
            let stat =
                v1::StatFileRequest { file: Some(directory(&access, &request.path)), follow_links: true };
            let (words, EnvdError(error)) = match call(&access, || access.client.stat_file(stat.clone()))
                .await
            {
                Ok(_) => ("directory already exists", error),
                Err(other) if is_missing(&other) => ("path already exists but it is not a directory", other),
                Err(other) => return Err(other),
            };
            Err(EnvdError(error.prefixed(format_args!("{words}: {}", request.path))))
        }
        Err(error) => Err(error),
    }
}

pub(super) async fn rename(
    access: SandboxAccess,
    Unary(request): Unary<MoveRequest>,
) -> Result<Json<EntryResponse>, EnvdError> {
    let rename = v1::MoveFileRequest {
        file: Some(file(&access, required("source", &request.source)?)),
        destination: from_home(required("destination", &request.destination)?),
        parents: true,
    };
    let moved = call(&access, || access.client.move_file(rename.clone())).await;
    Ok(described(moved.map_err(|error| Operation::Move.reword(&request.source, error))?.file))
}

/// Removes recursively. A missing path is not an error.
pub(super) async fn remove(
    access: SandboxAccess,
    Unary(request): Unary<PathRequest>,
) -> Result<Json<Value>, EnvdError> {
    let request = v1::RemoveFileRequest {
        file: Some(file(&access, required("path", &request.path)?)),
        recursive: true,
    };
    match call(&access, || access.client.remove_file(request.clone())).await {
        Err(error) if error.0.status != StatusCode::NOT_FOUND => Err(error),
        _ => Ok(Json(json!({}))),
    }
}
