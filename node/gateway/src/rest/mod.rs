//! The REST API under `/v1`, and its OpenAPI document.
//!
//! A handler converts JSON to one gRPC call and back. The cluster validates the values and checks the caller's rights.

#![allow(unused_qualifications, reason = "`utoipa::path` generates them for its parameters")]

mod call;
mod cluster;
mod egress;
mod events;
mod images;
mod json;
mod login;
mod namespaces;
#[cfg(test)]
mod openapi;
pub(crate) mod operation;
mod sandboxes;
mod secrets;
mod sse;
mod tasks;
mod templates;
mod volumes;

use axum::Router;

pub(crate) use self::json::options::SandboxOptions;
pub(crate) use self::json::spec::Egress;
pub(crate) use self::json::values::Time;
use crate::gateway::Gateway;
use crate::rest::operation::Operation;

/// The REST routes and `others`, with `/openapi.json` for both.
pub(crate) fn routes(others: Vec<Operation>) -> Router<Gateway> {
    operation::router(operations(others))
}

fn operations(others: Vec<Operation>) -> Vec<Operation> {
    [
        sandboxes::routes(),
        sandboxes::lifecycle::routes(),
        sandboxes::inspect::routes(),
        sandboxes::activity::routes(),
        cluster::tokens::routes(),
        login::routes(),
        sandboxes::previews::routes(),
        tasks::commands::routes(),
        tasks::processes::routes(),
        tasks::files::routes(),
        volumes::routes(),
        templates::routes(),
        secrets::routes(),
        egress::routes(),
        images::blobs::routes(),
        images::routes(),
        images::builds::routes(),
        events::routes(),
        namespaces::routes(),
        namespaces::quotas::routes(),
        cluster::fleet::routes(),
        cluster::routes(),
        others,
    ]
    .into_iter()
    .flatten()
    .collect()
}
