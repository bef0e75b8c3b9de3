//! Blobs: the layers and manifests of images, and build contexts.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use crate::admission::Transfer;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Path, Seconds};
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::operation::{Operation, operations};
#[cfg(test)]
use crate::rest::tasks::files::FileContent;
use crate::transfer;

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![upload_blob, download_blob, prune_blobs]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Blob {
    digest: String,
    size_bytes: u64,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct UploadQuery {
    /// Reject content that has another digest.
    #[serde(default)]
    digest: String,
}

/// Upload a blob
///
/// The body is streamed. The blob is deleted after 6 hours, unless an image or a build refers to it.
#[cfg_attr(test, utoipa::path(post, path = "/v1/blobs", tag = "images", params(Namespace, UploadQuery),
    request_body(content = FileContent, content_type = "application/octet-stream"),
    responses((status = 201, body = Blob))))]
async fn upload_blob(
    call: Call<UploadQuery>,
    _transfer: Transfer,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Blob>), ApiError> {
    let start = v1::UploadBlobStart {
        namespace: call.namespace,
        digest: call.query.digest,
        size_bytes: transfer::declared_size(&headers),
        ..Default::default()
    };
    let mut content = transfer::content(&headers, body)?;
    let v1::Blob { digest, size_bytes } =
        transfer::upload_blob(&call.caller.client, start, &mut content).await?;
    Ok((StatusCode::CREATED, Json(Blob { digest, size_bytes })))
}

/// Download a blob
///
/// The header `Range` may select one range of bytes. If the transfer fails midway, the response is aborted.
#[cfg_attr(test, utoipa::path(get, path = "/v1/blobs/{digest}", tag = "images", params(Namespace),
    responses((status = 200, body = FileContent, content_type = "application/octet-stream"),
        (status = 206, body = FileContent, content_type = "application/octet-stream"))))]
async fn download_blob(
    State(gateway): State<Gateway>,
    call: Call,
    _transfer: Transfer,
    Path(digest): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let request = v1::DownloadBlobRequest { namespace: call.namespace, digest, offset: 0 };
    transfer::download_blob(&gateway, &headers, &call.caller.client, request).await
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Prune {
    /// Spares what was used more recently, such as the layers of a push in progress. Defaults to 10 minutes.
    older_than: Option<Seconds>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Pruned {
    freed_bytes: u64,
}

/// Delete unused blobs and finished builds before they expire
#[cfg_attr(test, utoipa::path(post, path = "/v1/blobs/prune", tag = "images", params(Namespace),
    responses((status = 200, body = Pruned))))]
async fn prune_blobs(call: Call, Json(prune): Json<Prune>) -> Result<Json<Pruned>, ApiError> {
    let request =
        v1::PruneImagesRequest { namespace: call.namespace, older_than: prune.older_than.map(Into::into) };
    Ok(Json(Pruned { freed_bytes: call.caller.client.prune_images(request).await?.freed_bytes }))
}
