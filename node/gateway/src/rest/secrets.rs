//! The named secrets of a namespace. No response has a value.

use std::collections::BTreeMap;

use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::egress::EgressChange;
use super::json::values::{Time, convert_all};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path};

pub(super) fn routes() -> Vec<Operation> {
    operations![list_secrets, set_secret, delete_secret]
}

/// A value that header rules refer to as `${secret:NAME}`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Secret {
    namespace: String,
    name: String,
    /// A secret that is deleted and created again has another.
    id: String,
    /// Counts its values, starting at 1.
    version: u64,
    create_time: Option<Time>,
    update_time: Option<Time>,
    labels: BTreeMap<String, String>,
    /// After a change: names the agents that have not confirmed it in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl From<v1::Secret> for Secret {
    fn from(wire: v1::Secret) -> Self {
        Self {
            namespace: wire.namespace,
            name: wire.name,
            id: wire.secret_id,
            version: wire.version,
            create_time: Time::from_nanos(wire.create_time),
            update_time: Time::from_nanos(wire.update_time),
            labels: wire.labels,
            warning: None,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SecretList {
    /// Ordered by name.
    secrets: Vec<Secret>,
}

/// List the secrets of one namespace
#[cfg_attr(test, utoipa::path(get, path = "/v1/secrets", tag = "secrets", params(Namespace),
    responses((status = 200, body = SecretList))))]
async fn list_secrets(call: Call) -> Result<Json<SecretList>, ApiError> {
    let request = v1::ListSecretsRequest { namespace: call.namespace.clone(), read: None };
    Ok(Json(SecretList { secrets: convert_all(call.client().list_secrets(request).await?.secrets) }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"value": "an API key"}))))]
struct SecretValue {
    /// From 1 byte to 8 KiB, without control characters.
    value: String,
    /// Notes that are not secret. Without this field, an existing secret keeps its own.
    labels: Option<BTreeMap<String, String>>,
}

/// Create or replace a secret
///
/// Running sandboxes use the new value at once.
#[cfg_attr(test, utoipa::path(put, path = "/v1/secrets/{secret}", tag = "secrets", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Secret))))]
async fn set_secret(
    call: Call,
    Path(secret): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(new): Json<SecretValue>,
) -> Result<Json<Secret>, ApiError> {
    let request = v1::SetSecretRequest {
        request_id,
        namespace: call.namespace.clone(),
        name: secret,
        value: new.value,
        set_labels: new.labels.is_some(),
        labels: new.labels.unwrap_or_default(),
        must_be_new: false,
        expected_secret_id: String::new(),
    };
    let response = call.client().set_secret(request).await?;
    let warning = Some(response.warning).filter(|text| !text.is_empty());
    Ok(Json(Secret { warning, ..response.secret.unwrap_or_default().into() }))
}

/// Delete a secret
///
/// Requests that need it fail from then on.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/secrets/{secret}", tag = "secrets", params(Namespace, IdempotencyKey),
    responses((status = 200, body = EgressChange))))]
async fn delete_secret(
    call: Call,
    Path(secret): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<Json<EgressChange>, ApiError> {
    let request = v1::DeleteSecretRequest { request_id, namespace: call.namespace.clone(), name: secret };
    Ok(EgressChange::json(call.client().delete_secret(request).await?.warning))
}
