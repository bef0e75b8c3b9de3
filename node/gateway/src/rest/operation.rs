//! Routes handlers by `openapi.json`, where a handler's name is its operation's id.
//!
//! A test generates that document from the handlers' attributes, so only tests compile utoipa.

use axum::Router;
use axum::body::Bytes;
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::routing::{MethodFilter, MethodRouter, get};
use serde_json::Value;

use crate::gateway::Gateway;

/// A handler of the REST API.
pub(crate) struct Operation {
    pub id: &'static str,
    pub handler: fn(MethodFilter) -> MethodRouter<Gateway>,
    #[cfg(test)]
    pub description: utoipa_axum::router::UtoipaMethodRouter<Gateway>,
}

/// Lists handlers that have the attribute `utoipa::path`.
macro_rules! operations {
    ($($handler:ident),+) => {
        vec![$(Operation {
            id: stringify!($handler),
            handler: |method| axum::routing::on(method, $handler),
            #[cfg(test)]
            description: utoipa_axum::routes!($handler),
        }),+]
    };
}
pub(crate) use operations;

/// Serves the operations, and the document itself.
pub(super) fn router(operations: Vec<Operation>) -> Router<Gateway> {
    let document: Value = serde_json::from_str(include_str!("openapi.json")).expect("a test has written it");
    let mut router = Router::new();
    for Operation { id, handler, .. } in operations {
        let (path, method) = find(&document, id).expect("a test keeps openapi.json current");
        router = router.route(path, handler(method));
    }
    router.route(
        "/openapi.json",
        get(([(CONTENT_TYPE, "application/json")], Bytes::from(document.to_string()))),
    )
}

fn find<'a>(document: &'a Value, id: &str) -> Option<(&'a str, MethodFilter)> {
    document["paths"].as_object()?.iter().find_map(|(path, methods)| {
        let (method, _) =
            methods.as_object()?.iter().find(|(_, operation)| operation["operationId"] == id)?;
        Some((path.as_str(), method.to_uppercase().parse::<Method>().ok()?.try_into().ok()?))
    })
}
