//! Cluster images.

pub(super) mod blobs;
pub(super) mod builds;

use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::json::values::{Time, convert_all};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path};

pub(super) fn routes() -> Vec<Operation> {
    operations![list_images, get_image, put_image, delete_image, share_image]
}

/// An OCI image that the cluster stores.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Image {
    namespace: String,
    name: String,
    /// The digest of its manifest or index.
    digest: String,
    media_type: String,
    size_bytes: u64,
    /// When it got this name.
    create_time: Option<Time>,
    /// The name is visible in all namespaces.
    shared: bool,
    /// Sandboxes can start before their agent has downloaded it.
    indexed: bool,
}

impl From<v1::Image> for Image {
    fn from(wire: v1::Image) -> Self {
        let indexed = wire.index_status() == v1::ImageIndexStatus::Ready;
        let v1::Image { namespace, name, digest, media_type, size_bytes, create_time, shared, .. } = wire;
        Self {
            namespace,
            name,
            digest,
            media_type,
            size_bytes,
            create_time: Time::from_nanos(create_time),
            shared,
            indexed,
        }
    }
}

fn image_ref(call: &Call, name: String) -> v1::ImageRef {
    v1::ImageRef { namespace: call.namespace.clone(), name }
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// Only the tags of this name.
    repository: String,
    /// At most 500. Defaults to 100.
    page_size: u32,
    page_token: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ImagePage {
    images: Vec<Image>,
    /// Empty on the last page.
    next_page_token: String,
}

/// List images, including shared ones
#[cfg_attr(test, utoipa::path(get, path = "/v1/images", tag = "images", params(Namespace, ListQuery),
    responses((status = 200, body = ImagePage))))]
async fn list_images(call: Call<ListQuery>) -> Result<Json<ImagePage>, ApiError> {
    let namespace = call.namespace_filter();
    let ListQuery { repository, page_size, page_token } = call.query;
    let request = v1::ListImagesRequest { namespace, repository, page_size, page_token, read: None };
    let page = call.caller.client.list_images_page(request).await?;
    Ok(Json(ImagePage { images: convert_all(page.images), next_page_token: page.next_page_token }))
}

/// Get an image
#[cfg_attr(test, utoipa::path(get, path = "/v1/images/{image}", tag = "images", params(Namespace),
    responses((status = 200, body = Image))))]
async fn get_image(call: Call, Path(image): Path<String>) -> Result<Json<Image>, ApiError> {
    let found = call.client().get_image(image_ref(&call, image), v1::ReadOptions::default()).await?;
    Ok(Json(found.image.unwrap_or_default().into()))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct ImageContent {
    /// The digest of an uploaded manifest or index. To tag an image, pass its digest.
    digest: String,
}

/// Create or replace an image
#[cfg_attr(test, utoipa::path(put, path = "/v1/images/{image}", tag = "images", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Image))))]
async fn put_image(
    call: Call,
    Path(image): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(content): Json<ImageContent>,
) -> Result<Json<Image>, ApiError> {
    let request =
        v1::PutImageRequest { request_id, r#ref: Some(image_ref(&call, image)), digest: content.digest };
    Ok(Json(call.client().put_image(request).await?.image.unwrap_or_default().into()))
}

/// Delete the name of an image
///
/// The content stays while another name, a sandbox, a disk or a template uses it.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/images/{image}", tag = "images", params(Namespace, IdempotencyKey),
    responses((status = 204))))]
async fn delete_image(
    call: Call,
    Path(image): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let request = v1::DeleteImageRequest { request_id, r#ref: Some(image_ref(&call, image)) };
    call.client().delete_image(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct ImageSharing {
    /// Stop sharing the image of this name.
    stop: bool,
}

/// Let all namespaces use an image
///
/// Only admins may do this. Later changes of the original are not shared.
#[cfg_attr(test, utoipa::path(post, path = "/v1/images/{image}/share", tag = "images", params(Namespace, IdempotencyKey),
    responses((status = 204))))]
async fn share_image(
    call: Call,
    Path(image): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(sharing): Json<ImageSharing>,
) -> Result<StatusCode, ApiError> {
    let request =
        v1::ShareImageRequest { request_id, r#ref: Some(image_ref(&call, image)), stop: sharing.stop };
    call.client().share_image(request).await?;
    Ok(StatusCode::NO_CONTENT)
}
