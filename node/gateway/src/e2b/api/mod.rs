//! E2B's REST API: sandboxes, snapshots and volumes.

mod create;
mod creation;
mod fork;
mod inspect;
mod lifecycle;
mod network;
mod paging;
mod sandbox;
mod snapshots;
mod unsupported;
mod volumes;

use axum::Router;
use axum::routing::{delete, get, post, put};

use crate::gateway::Gateway;

pub(crate) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/v2/sandboxes", post(create::create).get(inspect::list))
        .route("/v2/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}", get(inspect::get).delete(lifecycle::kill))
        .route("/sandboxes/{id}/metrics", get(inspect::metrics))
        .route("/sandboxes/{id}/timeout", post(lifecycle::set_timeout))
        .route("/sandboxes/{id}/pause", post(lifecycle::pause))
        .route("/sandboxes/{id}/paused-retention", put(lifecycle::set_paused_retention))
        .route("/sandboxes/{id}/fork", post(fork::fork))
        .route("/sandboxes/{id}/snapshots", post(snapshots::create))
        .route("/snapshots", get(snapshots::list))
        .route("/templates/{id}", delete(snapshots::delete).fallback(unsupported::templates))
        .route("/templates/aliases/{alias}", get(snapshots::template_exists))
        // The routes of older SDKs.
        .route("/sandboxes", post(create::create).get(inspect::list_running))
        .route("/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}/resume", post(lifecycle::resume))
        .route("/sandboxes/{id}/refreshes", post(lifecycle::refresh))
        .merge(volumes::routes())
        .merge(unsupported::routes())
}
