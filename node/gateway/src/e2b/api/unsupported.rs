//! Errors for the parts of E2B's API that the gateway does not provide.

use std::collections::BTreeMap;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::any;
use sandkeeper_client::Reason;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;

const TEMPLATES: &str = "this route of E2B's template API is not supported; build with `Template.build` or `e2b template \
                         create`, and see `sandkeeper template` and `sandkeeper image` for the rest";

pub(super) fn routes() -> Router<Gateway> {
    let paths = [
        "/default-templates",
        "/templates/{id}/builds/{build}",
        "/templates/{id}/builds/{build}/logs",
        "/templates/{id}/tags/{*rest}",
    ];
    paths.into_iter().fold(Router::new(), |router, path| router.route(path, any(templates)))
}

pub(super) async fn templates(_: Caller) -> ApiError {
    not_implemented(TEMPLATES)
}

pub(super) fn not_implemented(message: &str) -> ApiError {
    ApiError::with_status(StatusCode::NOT_IMPLEMENTED, Reason::NotSupported, message)
}

/// The error for an option that cannot be honored.
pub(super) fn option(field: &str, advice: &str) -> ApiError {
    let error = ApiError::invalid(field, format_args!("is not supported; {advice}"));
    ApiError { reason: Reason::NotSupported, ..error }
}

/// The fields of a request that the gateway does not implement. The SDKs send some of them even when they are turned off.
#[derive(Default, Deserialize)]
pub(super) struct OtherOptions(BTreeMap<String, Value>);

impl OtherOptions {
    /// Fails if any of them is turned on.
    pub(super) fn reject(&self) -> Result<(), ApiError> {
        match self.0.iter().find(|(_, value)| !is_off(value)) {
            Some((field, _)) => Err(option(field, advice(field))),
            None => Ok(()),
        }
    }
}

fn is_off(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty() || *value == json!({ "enabled": false }),
        _ => false,
    }
}

fn advice(field: &str) -> &'static str {
    match field {
        "cpuCount" | "memoryMB" => "a sandbox keeps the size that it was created with",
        "egressProxy" => "an operator can give agents an HTTP proxy with --network-proxy",
        "dnsServers" => "an operator chooses the name servers of agents with --network-dns",
        "iam" => "store a token with `Secret.create`, and send it with `rules`",
        "randomizedPlaceholder" => "a secret is referred to by its name",
        _ => "remove it from the request",
    }
}
