//! The OCI distribution API under `/v2`. A tag is a cluster image of the caller's namespace, and everything else is a blob
//! of that namespace.

mod blobs;
mod error;
mod lists;
mod manifests;
mod request;
mod uploads;

use axum::Router;
use axum::http::{HeaderValue, Method, Uri};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::{get, post};
use sandkeeper_client::Reason;

use self::error::RegistryError;
use self::request::Login;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::Json;

/// The routes for the URIs that [`routable`] returns.
pub(crate) fn routes() -> Router<Gateway> {
    let upload = get(uploads::status).patch(uploads::append).put(uploads::finish).delete(uploads::cancel);
    Router::new()
        .route("/v2/", get(|_: Login| async { Json(serde_json::json!({})) }))
        .route("/v2/_catalog", get(lists::catalog))
        .route("/v2/{name}/tags/list", get(lists::tags))
        .route(
            "/v2/{name}/manifests/{reference}",
            get(manifests::get).put(manifests::put).delete(manifests::delete),
        )
        .route("/v2/{name}/blobs/{reference}", get(blobs::get).head(blobs::head))
        .route("/v2/{name}/blobs/uploads/", post(uploads::start))
        .route("/v2/{name}/blobs/uploads/{reference}", upload)
        .method_not_allowed_fallback(unsupported)
        .layer(map_response(with_version))
}

/// If a URI is the registry's, returns it with the repository escaped as one segment. A repository may contain slashes,
/// and E2B also has routes under `/v2`, so only the end of a path tells whose it is.
pub(crate) fn routable(uri: &Uri) -> Option<Uri> {
    let segments: Vec<_> = uri.path().strip_prefix("/v2/")?.split('/').collect();
    let (name, operation) = match segments[..] {
        ["" | "_catalog"] => return Some(uri.clone()),
        [_, .., "blobs", "uploads", _] => segments.split_at(segments.len() - 3),
        [_, .., "blobs" | "manifests", _] | [_, .., "tags", "list"] => segments.split_at(segments.len() - 2),
        _ => return None,
    };
    format!("/v2/{}/{}?{}", name.join("%2F"), operation.join("/"), uri.query().unwrap_or_default())
        .parse()
        .ok()
}

async fn unsupported(method: Method) -> RegistryError {
    let message = format!("this route of the registry does not support the method {method}");
    ApiError::new(Reason::MethodNotAllowed, message).into()
}

async fn with_version(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_registry_paths() {
        let samples =
            ["/v2/a/b/manifests/1.0", "/v2/blobs/blobs/uploads/?size=1", "/v2/a/tags/list", "/v2/_catalog"];
        test_fuzz::fuzz_text!("registry paths", samples, |text: &str| {
            let Ok(uri) = text.parse() else { return false };
            let Some(routed) = routable(&uri) else { return false };
            let parts =
                |uri: &Uri| (uri.path().replace("%2F", "/"), uri.query().unwrap_or_default().to_owned());
            assert_eq!(parts(&routed), parts(&uri));
            assert_eq!(routable(&routed), Some(routed));
            true
        });
    }
}
