//! `GET /files` and `POST /files`.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::header::{ACCEPT_RANGES, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::Stream;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::entry::{METADATA_PREFIX, metadata};
use super::multipart;
use super::signature::SignedUrl;
use super::target::{call, file, required, with_envd_status};
use crate::admission::{Admission, Transfer};
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{EnvdError, media_type};
use crate::error::ApiError;
use crate::extract::{Json, Query};
use crate::gateway::Gateway;
use crate::host::Addressed;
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
                Admission::of(&parts.extensions),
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
    let read = |offset, length| {
        access.client.read_file(v1::ReadFileRequest { file: target.clone(), offset, length })
    };
    if transfer::has_range(&headers) {
        let size = call(&access, || read(0, Some(0))).await?.file().size_bytes;
        // Files in /proc report the size 0, and are sent whole.
        match transfer::requested_range(&headers, size).filter(|_| size > 0) {
            Some(part) if part.is_empty() => return Ok(transfer::unsatisfiable(size)),
            Some(part) => {
                let reader = call(&access, || read(part.start, Some(part.end - part.start))).await?;
                return Ok(transfer::download_part(&gateway, reader, part));
            }
            None => {}
        }
    }
    let reader = call(&access, || read(0, None)).await?;
    Ok(([(ACCEPT_RANGES, "bytes")], transfer::download(&gateway, &headers, reader).await?).into_response())
}

/// A file that was written.
#[derive(Serialize)]
pub(super) struct Written {
    name: String,
    path: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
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
    written.map(Json)
}

/// Each file is replaced once it is complete, so a failure leaves the earlier ones written.
async fn write_all(
    Authorized { access, path }: &Authorized,
    headers: &HeaderMap,
    content: &mut Content,
) -> Result<Vec<Written>, FilesError> {
    let attributes = attributes(headers)?;
    match media_type(headers).to_ascii_lowercase().as_str() {
        "application/octet-stream" => {
            return Ok(vec![write_one(access, required("path", path)?, &attributes, content).await?]);
        }
        "multipart/form-data" => {}
        _ => {
            let problem = "must be multipart/form-data or application/octet-stream";
            return Err(ApiError::invalid("Content-Type", problem).into());
        }
    }
    let mut parts = multipart::Parts::new(headers[CONTENT_TYPE].clone(), content).await?;
    let (mut all, mut bytes) = (Vec::new(), 0);
    while let Some(part) = parts.next().await? {
        if all.len() == MAX_FILES || bytes > MAX_RESPONSE_BYTES {
            let problem = format!("has too many files; only the first {} were written", all.len());
            return Err(ApiError::invalid("body", problem).into());
        }
        // The parameter takes precedence, because a signature covers only that.
        let path = match (path.as_str(), &part.file_name) {
            ("", name) => required("filename", name.as_deref().unwrap_or_default())?,
            (path, _) if all.is_empty() => path,
            _ => {
                return Err(ApiError::invalid(
                    "path",
                    "names one file, but the body has more; only the first was written",
                )
                .into());
            }
        };
        let written = write_one(access, path, &attributes, part.content).await?;
        bytes += serde_json::to_vec(&written).map_or(0, |text| text.len());
        all.push(written);
    }
    Ok(all)
}

async fn write_one(
    access: &SandboxAccess,
    path: &str,
    attributes: &BTreeMap<String, String>,
    content: impl Stream<Item = Result<Bytes, ApiError>>,
) -> Result<Written, FilesError> {
    let open = v1::OpenWrite {
        file: Some(file(access, path)),
        parents: true,
        attributes: attributes.clone(),
        ..Default::default()
    };
    let writer = call(access, || access.client.write_file(open.clone())).await?;
    let file = transfer::upload(writer, content).await?;
    if file.attributes.is_empty() && !attributes.is_empty() {
        let message = "the file was written without its metadata, which this sandbox does not support; \
                       restart it on a newer agent";
        return Err(ApiError::new(StatusCode::CONFLICT, "NOT_SUPPORTED", message).into());
    }
    Ok(Written { name: file.name, path: file.path, r#type: "file", metadata: metadata(file.attributes) })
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
