//! The files of a running sandbox.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use futures::StreamExt as _;
use sandkeeper_client::{FileBatch, v1};
use serde::{Deserialize, Serialize};

use crate::admission::Transfer;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Path};
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::call::{Call, NoIdempotencyKey};
use crate::rest::json::values::{Time, convert_all, enumeration};
use crate::rest::operation::{Operation, operations};
use crate::transfer::{self, Gathered};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![read_file, write_file, remove_file, stat_file, list_files, move_file, make_directory]
}

enumeration! { FileType { File, Directory, Symlink, Other } }

/// Describes a file.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct FileInfo {
    /// The absolute path inside the sandbox.
    path: String,
    name: String,
    r#type: Option<FileType>,
    size_bytes: u64,
    /// The permission bits, in octal.
    #[cfg_attr(test, schema(examples("0644")))]
    mode: String,
    uid: u32,
    gid: u32,
    owner: String,
    group: String,
    modify_time: Time,
    link_target: String,
}

impl From<v1::FileInfo> for FileInfo {
    fn from(wire: v1::FileInfo) -> Self {
        let r#type = FileType::from_wire(wire.r#type());
        let mode = format!("{:04o}", wire.mode);
        let v1::FileInfo { path, name, size_bytes, uid, gid, owner, group, modify_time, link_target, .. } =
            wire;
        Self {
            path,
            name,
            r#type,
            size_bytes,
            mode,
            uid,
            gid,
            owner,
            group,
            modify_time: Time(modify_time),
            link_target,
        }
    }
}

fn info(wire: Option<v1::FileInfo>) -> Json<FileInfo> {
    Json(wire.unwrap_or_default().into())
}

fn file_ref<Q>(call: &Call<Q>, sandbox: String, path: &str, user: &str) -> v1::FileRef {
    v1::FileRef {
        sandbox: Some(call.sandbox(sandbox)),
        path: path.to_owned(),
        user: user.to_owned(),
        privileged: false,
    }
}

fn parse_mode(mode: Option<&str>) -> Result<Option<u32>, ApiError> {
    let parsed = mode.map(|mode| u32::from_str_radix(mode, 8)).transpose();
    parsed.map_err(|_| ApiError::invalid("mode", "must be an octal number, such as \"0644\""))
}

/// The bytes of a file.
#[cfg(test)]
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(in crate::rest) struct FileContent(
    #[expect(dead_code, reason = "it only describes a streamed body")] Vec<u8>,
);

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ReadQuery {
    /// An absolute path, one relative to the sandbox's working directory, or one that begins with `~`.
    #[cfg_attr(test, param(example = "/tmp/notes.txt"))]
    path: String,
    /// `USER`, `UID` or `UID:GID` in a container. Defaults to the user of the main command.
    #[serde(default)]
    user: String,
}

/// Download a file
///
/// If the transfer fails midway, the response is aborted.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/files", tag = "files", params(Namespace, ReadQuery),
    responses((status = 200, body = FileContent, content_type = "application/octet-stream"))))]
async fn read_file(
    State(gateway): State<Gateway>,
    call: Call<ReadQuery>,
    _transfer: Transfer,
    Path(sandbox): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let file = Some(file_ref(&call, sandbox, &call.query.path, &call.query.user));
    let reader = call.client().read_file(v1::ReadFileRequest { file, offset: 0, length: None }).await?;
    transfer::download(&gateway, &headers, reader).await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct WriteQuery {
    #[cfg_attr(test, param(example = "/tmp/notes.txt"))]
    path: String,
    #[serde(default)]
    user: String,
    /// The permission bits, in octal. Defaults to those of the existing file, or else `0644`.
    mode: Option<String>,
    /// Create missing parent directories.
    #[serde(default)]
    parents: bool,
    /// Append to the file instead of replacing it.
    #[serde(default)]
    append: bool,
}

/// Upload a file
///
/// The body is streamed, and has no size limit. Unless the request appends, the file is replaced only when all of it has
/// arrived.
#[cfg_attr(test, utoipa::path(put, path = "/v1/sandboxes/{sandbox}/files", tag = "files", params(Namespace, WriteQuery),
    request_body(content = FileContent, content_type = "application/octet-stream"),
    responses((status = 200, body = FileInfo))))]
async fn write_file(
    call: Call<WriteQuery>,
    _transfer: Transfer,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<FileInfo>, ApiError> {
    let mut content = transfer::content(&headers, body)?;
    let written = async {
        let WriteQuery { path, user, mode, parents, append } = &call.query;
        let open = v1::OpenWrite {
            file: Some(file_ref(&call, sandbox, path, user)),
            mode: parse_mode(mode.as_deref())?,
            parents: *parents,
            append: *append,
            ..Default::default()
        };
        let mut content = (&mut content).fuse();
        let mut batch = FileBatch::default();
        match transfer::gather(&mut content).await? {
            // A small file travels with the start of its task, which saves round trips.
            Gathered::Whole(whole) if batch.push(path, whole.clone()) => {
                let writing = Box::pin(call.client().write_files(&open, &batch));
                let mut written = transfer::installed(writing).await??;
                Ok(written.pop().unwrap_or_default())
            }
            Gathered::Whole(first) | Gathered::Part(first) => {
                transfer::upload(call.client().write_file(open).await?, first, content).await
            }
        }
    };
    let written = written.await;
    if written.is_err() {
        transfer::discard(content).await;
    }
    Ok(Json(written?.into()))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct RemoveQuery {
    #[cfg_attr(test, param(example = "/tmp/notes.txt"))]
    path: String,
    #[serde(default)]
    user: String,
    /// Remove a directory with everything in it.
    #[serde(default)]
    recursive: bool,
}

/// Remove a file or directory
#[cfg_attr(test, utoipa::path(delete, path = "/v1/sandboxes/{sandbox}/files", tag = "files", params(Namespace, RemoveQuery),
    responses((status = 204))))]
async fn remove_file(
    call: Call<RemoveQuery>,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let file = Some(file_ref(&call, sandbox, &call.query.path, &call.query.user));
    call.client().remove_file(v1::RemoveFileRequest { file, recursive: call.query.recursive }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct StatQuery {
    #[cfg_attr(test, param(example = "/tmp"))]
    path: String,
    #[serde(default)]
    user: String,
    /// Describe the target of a symbolic link instead of the link.
    #[serde(default)]
    follow_links: bool,
}

/// Describe a file
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/files/stat", tag = "files", params(Namespace, StatQuery),
    responses((status = 200, body = FileInfo))))]
async fn stat_file(call: Call<StatQuery>, Path(sandbox): Path<String>) -> Result<Json<FileInfo>, ApiError> {
    let file = Some(file_ref(&call, sandbox, &call.query.path, &call.query.user));
    let request = v1::StatFileRequest { file, follow_links: call.query.follow_links };
    Ok(info(call.client().stat_file(request).await?.file))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    #[cfg_attr(test, param(example = "/tmp"))]
    path: String,
    #[serde(default)]
    user: String,
    /// How many levels to list. Defaults to 1.
    #[serde(default)]
    depth: u32,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct FileList {
    files: Vec<FileInfo>,
    /// The list has reached its limit of 100,000 entries.
    truncated: bool,
}

/// List a directory
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/files/list", tag = "files", params(Namespace, ListQuery),
    responses((status = 200, body = FileList))))]
async fn list_files(call: Call<ListQuery>, Path(sandbox): Path<String>) -> Result<Json<FileList>, ApiError> {
    let file = Some(file_ref(&call, sandbox, &call.query.path, &call.query.user));
    let found = call.client().list_files(v1::ListFilesRequest { file, depth: call.query.depth }).await?;
    Ok(Json(FileList { files: convert_all(found.files), truncated: found.truncated }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"path": "/tmp/notes.txt", "destination": "/tmp/old/notes.txt", "parents": true}))))]
struct FileMove {
    path: String,
    /// An existing file or empty directory there is replaced.
    destination: String,
    #[serde(default)]
    user: String,
    /// Create missing parent directories.
    #[serde(default)]
    parents: bool,
}

/// Move or rename a file or directory
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/files/move", tag = "files", params(Namespace),
    responses((status = 200, body = FileInfo))))]
async fn move_file(
    call: Call,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    Json(request): Json<FileMove>,
) -> Result<Json<FileInfo>, ApiError> {
    let file = Some(file_ref(&call, sandbox, &request.path, &request.user));
    let request = v1::MoveFileRequest { file, destination: request.destination, parents: request.parents };
    Ok(info(call.client().move_file(request).await?.file))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"path": "/tmp/a/b", "mode": "0700", "parents": true}))))]
struct NewDirectory {
    path: String,
    #[serde(default)]
    user: String,
    /// The permission bits, in octal. Defaults to `0755`.
    mode: Option<String>,
    /// Create missing parent directories, and accept an existing directory.
    #[serde(default)]
    parents: bool,
}

/// Create a directory
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/files/mkdir", tag = "files", params(Namespace),
    responses((status = 200, body = FileInfo))))]
async fn make_directory(
    call: Call,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    Json(request): Json<NewDirectory>,
) -> Result<Json<FileInfo>, ApiError> {
    let file = Some(file_ref(&call, sandbox, &request.path, &request.user));
    let request = v1::MakeDirectoryRequest {
        file,
        mode: parse_mode(request.mode.as_deref())?,
        parents: request.parents,
    };
    Ok(info(call.client().make_directory(request).await?.file))
}
