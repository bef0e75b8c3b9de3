//! E2B's REST API: sandboxes, templates, snapshots and volumes.

mod catalog;
mod create;
mod creation;
mod fork;
mod inspect;
mod label;
mod lifecycle;
mod logs;
mod metrics;
mod network;
mod paging;
mod queue;
mod replacement;
mod sandbox;
mod secrets;
mod snapshots;
mod template_name;
mod templates;
mod unsupported;
mod volumes;

use axum::Router;
use axum::http::StatusCode;
use axum::middleware::map_response;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post, put};

use crate::error::{ApiError, PermanentLimit};
use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/v2/sandboxes", post(create::create).get(inspect::list))
        .route("/v2/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}", get(inspect::get).delete(lifecycle::kill))
        .route("/sandboxes/{id}/metrics", get(metrics::history))
        .route("/sandboxes/metrics", get(metrics::latest))
        .route("/v2/sandboxes/{id}/logs", get(logs::entries))
        .route("/sandboxes/{id}/timeout", post(lifecycle::set_timeout))
        .route("/sandboxes/{id}/pause", post(lifecycle::pause))
        .route("/sandboxes/{id}/paused-retention", put(lifecycle::set_paused_retention))
        .route("/sandboxes/{id}/network", put(network::update))
        .route("/sandboxes/{id}/fork", post(fork::fork))
        .route("/sandboxes/{id}/snapshots", post(snapshots::create))
        .route("/snapshots", get(snapshots::list))
        // The routes of older SDKs.
        .route("/sandboxes", post(create::create).get(inspect::list_running))
        .route("/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}/logs", get(logs::lines))
        .route("/sandboxes/{id}/resume", post(lifecycle::resume))
        .route("/sandboxes/{id}/refreshes", post(lifecycle::refresh))
        .merge(secrets::routes())
        .merge(templates::routes())
        .merge(volumes::routes())
        .merge(unsupported::routes())
        .route_layer(map_response(without_false_rate_limit))
}

/// The SDKs report every 429 as "Rate limit exceeded, please try again later". E2B refuses what can never fit with 400.
async fn without_false_rate_limit(mut response: Response) -> Response {
    match response.extensions_mut().remove() {
        Some(PermanentLimit(error)) => ApiError { status: StatusCode::BAD_REQUEST, ..error }.into_response(),
        None => response,
    }
}
