//! Generates `openapi.json`, and completes it with what all operations share: security, errors and path parameters.

use std::collections::BTreeSet;
use std::{env, fs};

use axum::http::StatusCode;
use serde_json::{Value, json};
use utoipa::PartialSchema;
use utoipa::openapi::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use crate::error::ErrorBody;
use crate::request::extract::MAX_BODY_BYTES;

/// The errors of every operation: the status, the name of the response, and its description.
const ERRORS: [(&str, &str, &str); 8] = [
    ("400", "BadRequest", "The request is invalid. `field` names the field, parameter or header."),
    ("401", "Unauthorized", "The token is missing, unknown, expired or revoked."),
    ("403", "Forbidden", "The token, or the user inside the sandbox, lacks a permission."),
    ("404", "NotFound", "The object does not exist."),
    ("409", "Conflict", "The current state does not allow the request. `reason` says why."),
    ("413", "TooLarge", "The request exceeds a size limit, which the message names."),
    ("429", "Exhausted", "There is no capacity, or a quota or rate limit is reached. See `Retry-After`."),
    ("default", "Failure", "Another error. After 503 or 504, a change may have taken effect."),
];

/// The name, description and example of each path parameter.
const PATH_PARAMETERS: [(&str, &str, &str); 11] = [
    ("sandbox", "The sandbox's name or id.", "web"),
    ("process", "The process's id or name.", "1"),
    ("volume", "The volume's name.", "data"),
    ("snapshot", "The snapshot's name.", "golden"),
    ("template", "The template's name.", "base"),
    ("secret", "The secret's name.", "API_KEY"),
    ("image", "`NAME` or `NAME:TAG`, with each slash written as `%2F`.", "app:1"),
    (
        "digest",
        "The blob's digest.",
        "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    ),
    ("build", "The build's id.", "6f1c0d52-8a3e-4b7f-9c21-5d4e7a90b1c3"),
    ("name", "The token's name.", "ci"),
    ("agent", "The agent's id.", "agent-1"),
];

#[test]
fn the_checked_in_document_is_current() {
    let mut router = OpenApiRouter::new();
    let mut ids = BTreeSet::new();
    for operation in super::operations(crate::judge::routes()) {
        assert!(ids.insert(operation.id), "two handlers are named {}", operation.id);
        router = router.routes(operation.description);
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/rest/openapi.json");
    let current = document(router.get_openapi());
    if env::var_os("UPDATE_OPENAPI").is_some() {
        fs::write(path, format!("{current:#}\n")).unwrap();
    }
    let stored: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    assert!(stored == current, "run `UPDATE_OPENAPI=1 cargo test -p sandkeeper-gateway openapi`");
}

fn document(api: &OpenApi) -> Value {
    let mut document = json!(api);
    document["info"] = json!({
        "title": "Sandkeeper",
        "version": sandkeeper_proto::PRODUCT_VERSION,
        "description": format!(
            "Sandboxes, commands, files, volumes, templates, images, builds, secrets, egress, events and jobs.\n\n\
             Times are RFC 3339, and durations are seconds. Unknown fields and query parameters are rejected. \
             A JSON body has at most {MAX_BODY_BYTES} bytes and must arrive within 60 s, and the cluster accepts \
             at most 1 MiB of it. A job may be larger. Responses may gain fields, and enumerations may gain values."
        ),
    });
    document["security"] = json!([{"bearer": []}, {"api_key": []}]);
    let components = &mut document["components"];
    components["securitySchemes"] = json!({
        "bearer": {"type": "http", "scheme": "bearer", "description": "A token from `sandkeeper token create`."},
        "api_key": {"type": "apiKey", "in": "header", "name": "X-API-KEY", "description": "The same token."},
    });
    components["schemas"]["Error"] = json!(ErrorBody::schema());
    for (_, name, description) in ERRORS {
        let content = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
        components["responses"][name] = json!({"description": description, "content": content});
    }
    for (_, path) in members(&mut document["paths"]) {
        members(path).for_each(|(_, operation)| complete(operation));
    }
    document
}

fn complete(operation: &mut Value) {
    for (status, response) in members(&mut operation["responses"]) {
        if response["description"].as_str().is_none_or(str::is_empty) {
            let status = status.parse::<StatusCode>().ok();
            response["description"] = json!(status.and_then(|status| status.canonical_reason()));
        }
    }
    for (status, name, _) in ERRORS {
        if operation["responses"][status].is_null() {
            operation["responses"][status] = json!({"$ref": format!("#/components/responses/{name}")});
        }
    }
    for parameter in operation.get_mut("parameters").and_then(Value::as_array_mut).into_iter().flatten() {
        let known =
            PATH_PARAMETERS.iter().find(|known| parameter["in"] == "path" && parameter["name"] == known.0);
        if let Some((_, description, example)) = known {
            parameter["description"] = json!(description);
            parameter["example"] = json!(example);
        }
    }
}

fn members(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}
