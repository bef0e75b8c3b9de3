//! `GET /files` and `POST /files`.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::header::{ACCEPT_RANGES, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};
use futures::TryFutureExt as _;
use sandkeeper_client::v1;
use serde::Deserialize;
use serde_json::json;

use super::entry::METADATA_PREFIX;
use super::multipart;
use super::signature::SignedUrl;
use super::target::{call, file, required, with_envd_status};
use super::words::Operation;
use super::writer::{Writer, Written};
use crate::admission::{Admission, Transfer};
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{EnvdError, media_type};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Query};
use crate::request::host::Addressed;
use crate::transfer::{self, Content};

const METADATA_HEADER: &str = "x-metadata-";
/// The most files in one request. The response lists them all.
const MAX_FILES: usize = 10_000;
/// The most bytes of paths and metadata in that response.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// An error of `/files`. Unlike that of a Connect call, its `code` is the HTTP status.
pub(super) struct FilesError(EnvdError);

impl From<EnvdError> for FilesError {
    fn from(error: EnvdError) -> Self {
        Self(error)
    }
}

impl From<ApiError> for FilesError {
    fn from(error: ApiError) -> Self {
        Self(with_envd_status(error).into())
    }
}

impl IntoResponse for FilesError {
    fn into_response(self) -> Response {
        let EnvdError(error) = self.0;
        let body = json!({ "code": error.status.as_u16(), "message": error.message });
        error.into_response().map(|_| Body::from(body.to_string()))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    path: String,
    username: String,
    signature: Option<String>,
    signature_expiration: Option<i64>,
}

/// A request that has the sandbox's access token, or a valid signature.
pub(super) struct Authorized {
    access: SandboxAccess,
    path: String,
}

impl FromRequestParts<Gateway> for Authorized {
    type Rejection = FilesError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, FilesError> {
        let Query(query) = Query::<Parameters>::from_request_parts(parts, gateway).await?;
        let Parameters { path, username, signature, signature_expiration: expiration } = query;
        let addressed = parts.extensions.get::<Addressed>().map(|addressed| addressed.sandbox_id.clone());
        // Without a signature, the request needs the access token.
        let Some(signature) = signature else {
            if addressed.is_none() {
                let problem =
                    "is missing, so the request names no sandbox; add this header, or use a signed URL";
                return Err(ApiError::invalid("E2b-Sandbox-Id", problem).into());
            }
            let mut access = SandboxAccess::from_request_parts(parts, gateway).await?;
            if !username.is_empty() {
                access.user = username;
            }
            return Ok(Self { access, path });
        };
        let operation = if parts.method == Method::POST { "write" } else { "read" };
        let url = SignedUrl { path: &path, operation, user: &username, expiration };
        let sandbox_id = match addressed {
            Some(sandbox_id) => sandbox_id,
            None => Box::pin(url.sandbox_id(gateway, &signature)).await?,
        };
        let issuer = Box::pin(url.verify(gateway, &sandbox_id, &signature)).await?;
        Ok(Self {
            access: SandboxAccess::granted(
                Admission::from_extensions(&parts.extensions),
                gateway,
                &sandbox_id,
                &issuer,
                username,
            )
            .await?,
            path,
        })
    }
}

pub(super) async fn read(
    State(gateway): State<Gateway>,
    Authorized { access, path }: Authorized,
    _: Transfer,
    headers: HeaderMap,
) -> Result<Response, FilesError> {
    let target = Some(file(&access, required("path", &path)?));
    let client = &access.client;
    let read = |offset, length| {
        let request = v1::ReadFileRequest { file: target.clone(), offset, length };
        call(&access, move || client.read_file(request.clone()))
            .map_err(|error| Operation::Read.reword(&path, error))
    };
    if transfer::has_range(&headers) {
        let size = read(0, Some(0)).await?.file().size_bytes;
        // Files in /proc report the size 0, and are sent whole.
        match transfer::requested_range(&headers, size).filter(|_| size > 0) {
            Some(part) if part.is_empty() => return Ok(transfer::unsatisfiable(size)),
            Some(part) => {
                let reader = read(part.start, Some(part.end - part.start)).await?;
                return Ok(transfer::download_part(&gateway, reader, part));
            }
            None => {}
        }
    }
    let reader = read(0, None).await?;
    Ok(([(ACCEPT_RANGES, "bytes")], transfer::download(&gateway, &headers, reader).await?).into_response())
}

pub(super) async fn write(
    request: Authorized,
    _: Transfer,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Vec<Written>>, FilesError> {
    let mut content = transfer::content(&headers, body)?;
    let written = Box::pin(write_all(&request, &headers, &mut content)).await;
    if written.is_err() {
        transfer::discard(content).await;
    }
    Ok(Json(written.map_err(|FilesError(error)| Operation::Write.reword(&request.path, error))?))
}

/// Each file is replaced once it is complete, so a failure leaves the earlier ones written.
async fn write_all(
    Authorized { access, path }: &Authorized,
    headers: &HeaderMap,
    content: &mut Content,
) -> Result<Vec<Written>, FilesError> {
    let mut writer = Writer::new(access, attributes(headers)?);
    let added = match media_type(headers).to_ascii_lowercase().as_str() {
        "application/octet-stream" => writer.add(required("path", path)?, content).await,
        "multipart/form-data" => add_parts(&mut writer, path, headers, content).await,
        _ => {
            let problem = "must be multipart/form-data or application/octet-stream";
            return Err(ApiError::invalid("Content-Type", problem).into());
        }
    };
    // The files before a failed one are still written.
    let written = writer.finish().await?;
    Ok(added.map(|()| written)?)
}

async fn add_parts(
    writer: &mut Writer<'_>,
    path: &str,
    headers: &HeaderMap,
    content: &mut Content,
) -> Result<(), EnvdError> {
    let mut parts = multipart::Parts::new(headers[CONTENT_TYPE].clone(), content).await?;
    while let Some(part) = parts.next().await? {
        if writer.count() == MAX_FILES || writer.response_bytes > MAX_RESPONSE_BYTES {
            let problem = format!("has too many files; only the first {} were written", writer.count());
            return Err(ApiError::invalid("body", problem).into());
        }
        // The parameter takes precedence, because a signature covers only that.
        let path = match (path, &part.file_name) {
            ("", name) => required("filename", name.as_deref().unwrap_or_default())?,
            (path, _) if writer.count() == 0 => path,
            _ => {
                let problem = "names one file, but the body has more; only the first was written";
                return Err(ApiError::invalid("path", problem).into());
            }
        };
        writer.add(path, part.content).await?;
    }
    Ok(())
}

/// The extended attributes for the headers `X-Metadata-KEY`. The first value of a header counts.
fn attributes(headers: &HeaderMap) -> Result<BTreeMap<String, String>, ApiError> {
    let mut attributes = BTreeMap::new();
    for name in headers.keys() {
        let Some(key) = name.as_str().strip_prefix(METADATA_HEADER) else { continue };
        let value = headers[name].to_str().ok().filter(|_| !key.is_empty());
        let value = value.ok_or_else(|| {
            ApiError::invalid(name.as_str(), "must have a key, and a value of printable ASCII")
        })?;
        attributes.insert(format!("{METADATA_PREFIX}{key}"), value.to_owned());
    }
    Ok(attributes)
}
