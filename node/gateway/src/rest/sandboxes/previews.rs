//! Issues the token and the link for a private preview.

use std::collections::BTreeMap;

use axum::extract::State;
use sandkeeper_client::v1;
use sandkeeper_vocabulary::ports::ENVD_PORT;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::preview;
use crate::request::extract::{Json, Path};
use crate::request::host::{SANDBOX_ID_HEADER, SANDBOX_PORT_HEADER};
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::operation::{Operation, operations};
use crate::tokens::signing::Purpose;

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![create_preview]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"port": 8000}))))]
struct PreviewRequest {
    /// The port inside the sandbox. It need not be exposed.
    #[cfg_attr(test, schema(minimum = 1, maximum = 65535))]
    port: u16,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Preview {
    /// Opens every port of this sandbox, until the caller's token is revoked or expires.
    token: String,
    /// The link for a browser, with the token. Null if the gateway has no `--domain`.
    url: Option<String>,
    /// With these headers, a request to the gateway's own address goes to the port.
    headers: BTreeMap<String, String>,
}

/// Get access to a port of a sandbox
///
/// The caller must be allowed to run commands in the sandbox. Repeating the request returns the same token.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/preview", tag = "sandboxes", params(Namespace),
    responses((status = 200, body = Preview))))]
async fn create_preview(
    State(gateway): State<Gateway>,
    call: Call,
    Path(sandbox): Path<String>,
    Json(request): Json<PreviewRequest>,
) -> Result<Json<Preview>, ApiError> {
    let port = request.port;
    if matches!(port, 0 | ENVD_PORT) {
        return Err(ApiError::invalid("port", format!("must be from 1 to 65535, and not {ENVD_PORT}")));
    }
    let found = call.client().get(call.sandbox(sandbox), v1::ReadOptions::default()).await?;
    let id = call.caller.enter(&found.sandbox.unwrap_or_default().sandbox_id).await?.sandbox_id;
    let token = call.caller.issue(&gateway, Purpose::Preview, &id);
    let url = preview::url(gateway.config(), &id, port, &token);
    let headers = [
        (SANDBOX_ID_HEADER, id),
        (SANDBOX_PORT_HEADER, port.to_string()),
        (preview::TOKEN_HEADER, token.clone()),
    ];
    Ok(Json(Preview { token, url, headers: headers.map(|(name, value)| (name.to_owned(), value)).into() }))
}
