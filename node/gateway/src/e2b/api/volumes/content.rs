//! The files of a volume, for the holder of its token.
//!
//! The operations run in the sandbox that holds the volume, as that sandbox's default user. They never follow a symbolic
//! link, because it could lead out of the volume.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use http_body_util::BodyExt;
use jiff::Timestamp;
use sandkeeper_client::v1::{self, FileType};
use sandkeeper_client::{Client, ClientError, ExecEvent, ExecTask, Reason};
use sandkeeper_transport::shares::Claim;
use serde::{Deserialize, Serialize};

use super::holder::{self, Mounted};
use super::id;
use crate::admission::{Admission, Transfer};
use crate::e2b::api::sandbox;
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::request::auth::{bearer_token, verify_issued};
use crate::request::extract::{Created, Json, Path, Query};
use crate::tokens::signing::Purpose;
use crate::{transfer, wake};

/// How long `chown` and `chmod` may take.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);
/// Each component costs a call.
const MAX_COMPONENTS: usize = 64;
const MAX_ERROR_BYTES: usize = 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    path: String,
    depth: Option<u32>,
    force: Option<bool>,
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Attributes {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

#[derive(Serialize)]
pub(super) struct Entry {
    name: String,
    r#type: &'static str,
    path: String,
    size: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    atime: Timestamp,
    mtime: Timestamp,
    ctime: Timestamp,
    #[serde(skip_serializing_if = "String::is_empty")]
    target: String,
}

/// The path that an authorized request names.
pub(super) struct Target {
    client: Client,
    mounted: Mounted,
    parameters: Parameters,
    /// The path in the sandbox.
    path: String,
    /// The file that is there now.
    existing: Option<v1::FileInfo>,
}

impl FromRequestParts<Gateway> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, ApiError> {
        let Path(id) = Path::<String>::from_request_parts(parts, gateway).await?;
        let token = bearer_token(&parts.headers).unwrap_or_default();
        let Some(issuer) = verify_issued(gateway, Purpose::Volume, &id, token).await? else {
            return Err(ApiError::unauthenticated(
                "the request lacks this volume's token, or that has ended with the API key that obtained it; connect \
                 to the volume again",
            ));
        };
        let Query(parameters) = Query::<Parameters>::from_request_parts(parts, gateway).await?;
        let names = components(&parameters.path)?;
        Admission::from_extensions(&parts.extensions).admit(Claim::namespace(id::namespace(&id)))?;
        let client = gateway.acting_for(id::namespace(&id), "volume token", &issuer)?;
        let mounted = Box::pin(holder::mount(gateway, &client, &id)).await?;
        let mut target = Self { client, path: mounted.path.clone(), mounted, parameters, existing: None };
        target.existing = target.stat_path().await?;
        // Each component is checked by itself, because any of them could be a link.
        for name in names {
            target.reject_link()?;
            target.path = format!("{}/{name}", target.path);
            if target.existing.is_some() {
                target.existing = target.stat_path().await?;
            }
        }
        Ok(target)
    }
}

fn components(path: &str) -> Result<Vec<String>, ApiError> {
    let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
    let names: Vec<_> = names.take(MAX_COMPONENTS + 1).map(str::to_owned).collect();
    if names.len() > MAX_COMPONENTS || names.iter().any(|name| name == "..") {
        let rule = format!("must have at most {MAX_COMPONENTS} components, and none of them may be \"..\"");
        return Err(ApiError::invalid("path", rule));
    }
    Ok(names)
}

impl Target {
    #[expect(clippy::unnecessary_wraps, reason = "requests take an optional message")]
    fn file(&self) -> Option<v1::FileRef> {
        let sandbox = Some(by_id(&self.mounted.sandbox_id));
        Some(v1::FileRef { sandbox, path: self.path.clone(), ..Default::default() })
    }

    async fn stat_path(&self) -> Result<Option<v1::FileInfo>, ApiError> {
        let stat = || self.client.stat_file(v1::StatFileRequest { file: self.file(), follow_links: false });
        // The holder may have become idle since it was found.
        match Box::pin(wake::retrying(&self.client, &self.mounted.sandbox_id, stat)).await {
            Err(error) if error.is(Reason::NotFoundInSandbox) => Ok(None),
            found => Ok(found.map_err(file_error)?.file),
        }
    }

    fn reject_link(&self) -> Result<(), ApiError> {
        if self.existing.as_ref().is_some_and(|file| file.r#type() == FileType::Symlink) {
            return Err(ApiError::invalid("path", "must not lead through a symbolic link"));
        }
        Ok(())
    }

    fn entry(&self, file: Option<v1::FileInfo>) -> Result<Entry, ApiError> {
        let file =
            file.ok_or_else(|| ApiError::not_found(format!("{} was not found", self.parameters.path)))?;
        let below = file.path.strip_prefix(&self.mounted.path).unwrap_or(&file.path);
        let time = sandbox::timestamp(file.modify_time);
        Ok(Entry {
            r#type: match file.r#type() {
                FileType::File => "file",
                FileType::Directory => "directory",
                FileType::Symlink => "symlink",
                _ => "unknown",
            },
            path: if below.is_empty() { "/" } else { below }.to_owned(),
            name: if below.is_empty() { "/".to_owned() } else { file.name },
            size: file.size_bytes,
            mode: file.mode,
            uid: file.uid,
            gid: file.gid,
            atime: time,
            mtime: time,
            ctime: time,
            target: file.link_target,
        })
    }

    /// Changes the owner and the mode, for which the file API has no call, and describes the result.
    async fn apply(&self, Attributes { uid, gid, mode }: Attributes) -> Result<Entry, ApiError> {
        if uid.or(gid).is_some() {
            let uid = uid.map(|uid| uid.to_string());
            let gid = gid.map(|gid| format!(":{gid}"));
            self.run(&["chown", "-h", &format!("{}{}", uid.unwrap_or_default(), gid.unwrap_or_default())])
                .await?;
        }
        if let Some(mode) = mode {
            self.run(&["chmod", &format!("{mode:05o}")]).await?;
        }
        self.entry(self.stat_path().await?)
    }

    /// Applies the owner that a write asks for.
    async fn created(&self) -> Result<Created<Entry>, ApiError> {
        let Parameters { uid, gid, .. } = self.parameters;
        self.apply(Attributes { uid, gid, mode: None }).await.map(Created)
    }

    async fn run(&self, program: &[&str]) -> Result<(), ApiError> {
        let mut command: Vec<_> = program.iter().map(ToString::to_string).collect();
        command.push(self.path.clone());
        let task = ExecTask::Command(v1::ExecCommand { command, ..Default::default() });
        let exec = self.client.exec(by_id(&self.mounted.sandbox_id), task).await.map_err(file_error)?;
        let (_input, mut output) = exec.split();
        let mut text = Vec::new();
        let deadline = tokio::time::Instant::now() + PROGRAM_TIMEOUT;
        while let Ok(event) = tokio::time::timeout_at(deadline, output.next()).await {
            match event.map_err(file_error)? {
                ExecEvent::Exited(0) => return Ok(()),
                ExecEvent::Exited(_) => break,
                ExecEvent::Stdout(bytes) | ExecEvent::Stderr(bytes) => {
                    text.extend(bytes.iter().take(MAX_ERROR_BYTES - text.len()));
                }
            }
        }
        Err(sandbox::conflict(format!("{} failed: {}", program[0], String::from_utf8_lossy(&text).trim())))
    }
}

/// Keeps the SDKs from mistaking a lost holder for a missing file.
fn file_error(error: ClientError) -> ApiError {
    match error.known_reason() {
        Reason::SandboxNotFound | Reason::NotRunning => {
            ApiError::new(Reason::Unavailable, "the volume was unmounted; try again")
        }
        _ => error.into(),
    }
}

pub(super) async fn stat(target: Target) -> Result<Json<Entry>, ApiError> {
    target.entry(target.existing.clone()).map(Json)
}

pub(super) async fn update(
    target: Target,
    Json(attributes): Json<Attributes>,
) -> Result<Json<Entry>, ApiError> {
    // This fails if the file does not exist.
    target.entry(target.existing.clone())?;
    target.reject_link()?;
    target.apply(attributes).await.map(Json)
}

pub(super) async fn remove(target: Target) -> Result<StatusCode, ApiError> {
    if target.path == target.mounted.path {
        return Err(ApiError::invalid("path", "must not be the root of the volume"));
    }
    let request = v1::RemoveFileRequest { file: target.file(), recursive: true };
    target.client.remove_file(request).await.map_err(file_error)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn list(target: Target) -> Result<Json<Vec<Entry>>, ApiError> {
    target.reject_link()?;
    let request = v1::ListFilesRequest { file: target.file(), depth: target.parameters.depth.unwrap_or(1) };
    let listed = target.client.list_files(request).await.map_err(file_error)?;
    if listed.truncated {
        let message = format!("the list has more than {} entries; list a smaller depth", listed.files.len());
        return Err(ApiError::new(Reason::TooManyEntries, message));
    }
    listed.files.into_iter().map(|file| target.entry(Some(file))).collect::<Result<_, _>>().map(Json)
}

pub(super) async fn make_directory(target: Target) -> Result<Created<Entry>, ApiError> {
    target.reject_link()?;
    let Parameters { mode, force, .. } = target.parameters;
    let request = v1::MakeDirectoryRequest { file: target.file(), mode, parents: force == Some(true) };
    target.client.make_directory(request).await.map_err(file_error)?;
    target.created().await
}

pub(super) async fn read(
    State(gateway): State<Gateway>,
    target: Target,
    _: Transfer,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    target.reject_link()?;
    let request = v1::ReadFileRequest { file: target.file(), ..Default::default() };
    let reader = target.client.read_file(request).await.map_err(file_error)?;
    // The body owns the mount, which keeps a helper alive.
    let keep_mounted = move |frame| {
        let _mounted = &target;
        frame
    };
    Ok(transfer::download(&gateway, &headers, reader)
        .await?
        .map(|body| Body::new(body.map_frame(keep_mounted))))
}

pub(super) async fn write(
    target: Target,
    _: Transfer,
    headers: HeaderMap,
    body: Body,
) -> Result<Created<Entry>, ApiError> {
    let mut content = transfer::content(&headers, body)?;
    let written = async {
        target.reject_link()?;
        let Parameters { mode, force, .. } = target.parameters;
        // Only an explicit `false` protects an existing file.
        if force == Some(false) && target.existing.is_some() {
            return Err(sandbox::conflict(format!(
                "{} exists; set force to overwrite it",
                target.parameters.path
            )));
        }
        let open = v1::OpenWrite { file: target.file(), mode, parents: true, ..Default::default() };
        transfer::upload(
            target.client.write_file(open).await.map_err(file_error)?,
            bytes::Bytes::new(),
            &mut content,
        )
        .await
    };
    if let Err(error) = written.await {
        transfer::discard(content).await;
        return Err(error);
    }
    target.created().await
}
