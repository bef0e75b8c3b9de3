//! The REST API under `/v1`, and its OpenAPI document.
//!
//! A handler converts JSON to one gRPC call and back. The cluster validates the values and checks the caller's rights.

#![allow(unused_qualifications, reason = "`utoipa::path` generates them for its parameters")]

mod activity;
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
#[cfg(test)]
mod openapi;
pub(crate) mod operation;
mod options;
mod output;
mod previews;
mod processes;
mod quotas;
mod sandbox;
mod sandboxes;
mod secrets;
mod spec;
mod sse;
mod templates;
mod tokens;
mod values;
mod volumes;

use axum::Router;

pub(crate) use self::options::SandboxOptions;
pub(crate) use self::spec::Egress;
pub(crate) use self::values::Time;
use crate::gateway::Gateway;
use crate::rest::operation::Operation;

/// The REST routes and `others`, with `/openapi.json` for both.
pub(crate) fn routes(others: Vec<Operation>) -> Router<Gateway> {
    operation::router(operations(others))
}

fn operations(others: Vec<Operation>) -> Vec<Operation> {
    [
        sandboxes::routes(),
        lifecycle::routes(),
        inspect::routes(),
        activity::routes(),
        tokens::routes(),
        previews::routes(),
        commands::routes(),
        processes::routes(),
        files::routes(),
        volumes::routes(),
        templates::routes(),
        secrets::routes(),
        egress::routes(),
        blobs::routes(),
        images::routes(),
        builds::routes(),
        events::routes(),
        namespaces::routes(),
        quotas::routes(),
        fleet::routes(),
        cluster::routes(),
        others,
    ]
    .into_iter()
    .flatten()
    .collect()
}
