//! Builds, tags, lists and deletes templates.
//!
//! The gateway translates a build's steps into a Dockerfile. The cluster builds it, and records the templates, so a
//! build needs no gateway once it has started.

mod build;
mod defaults;
mod dockerfile;
mod files;
mod list;
mod order;
mod status;
mod tags;
mod words;

use axum::Router;
use axum::routing::{get, post};

use super::unsupported;
use crate::gateway::Gateway;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/v3/templates", post(order::create))
        .route("/templates/{id}/files/{hash}", get(files::link).put(files::upload))
        .route("/v2/templates/{id}/builds/{build}", post(build::start))
        .route("/templates/{id}/builds/{build}/status", get(status::get))
        .route("/templates/{id}/builds", get(list::builds))
        .route("/templates", get(list::all).fallback(unsupported::templates))
        .route("/v2/templates", get(list::page).fallback(unsupported::templates))
        .route("/templates/{id}", get(list::get).delete(tags::delete_all).fallback(unsupported::templates))
        .route("/v2/templates/{id}", get(list::get).fallback(unsupported::templates))
        .route("/templates/aliases/{alias}", get(list::alias))
        .route("/templates/tags", post(tags::assign).delete(tags::delete))
        .route("/templates/{id}/tags", get(tags::list))
}
