//! The REST API under `/v1`, and its OpenAPI document.
//!
//! A handler converts JSON to one gRPC call and back. The cluster validates the values and checks the caller's rights.

#![allow(unused_qualifications, reason = "`utoipa::path` generates them for its parameters")]

mod blobs;
mod builds;
mod call;
mod cluster;
mod commands;
mod egress;
mod events;
mod files;
mod fleet;
mod images;
mod inspect;
mod lifecycle;
mod namespaces;
mod openapi;
mod options;
mod output;
mod previews;
mod processes;
mod sandbox;
mod sandboxes;
mod secrets;
mod spec;
mod sse;
mod templates;
mod values;
mod volumes;

use axum::Router;
use axum::body::Bytes;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use utoipa_axum::router::OpenApiRouter;

pub(crate) use self::options::SandboxOptions;
pub(crate) use self::spec::Egress;
pub(crate) use self::values::Time;
use crate::gateway::Gateway;

/// The REST routes and `others`, with `/openapi.json` for both.
pub(crate) fn routes(others: OpenApiRouter<Gateway>) -> Router<Gateway> {
    let (router, api) = sandboxes::routes()
        .merge(lifecycle::routes())
        .merge(inspect::routes())
        .merge(previews::routes())
        .merge(commands::routes())
        .merge(processes::routes())
        .merge(files::routes())
        .merge(volumes::routes())
        .merge(templates::routes())
        .merge(secrets::routes())
        .merge(egress::routes())
        .merge(blobs::routes())
        .merge(images::routes())
        .merge(builds::routes())
        .merge(events::routes())
        .merge(namespaces::routes())
        .merge(fleet::routes())
        .merge(cluster::routes())
        .merge(others)
        .split_for_parts();
    let document = Bytes::from(openapi::document(&api).to_string());
    router.route("/openapi.json", get(([(CONTENT_TYPE, "application/json")], document)))
}
