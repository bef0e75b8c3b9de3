//! E2B's secrets, which are the named secrets of the caller's namespace. No response has a value.

use std::collections::BTreeMap;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use jiff::Timestamp;
use sandkeeper_client::{Reason, v1};
use serde::{Deserialize, Serialize};

use super::unsupported::OtherOptions;
use super::{paging, sandbox};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json, Path, Query};

const ID_PREFIX: &str = "sec_";
/// Begins a reference to a secret in the value of a header.
pub(super) const PLACEHOLDER: &str = "${e2b.secrets.";

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/secrets", get(list).post(create))
        .route("/secrets/{id}", get(describe).post(update).delete(delete))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Secret {
    #[serde(rename = "secretID")]
    id: String,
    name: String,
    current_version: u64,
    metadata: BTreeMap<String, String>,
    created_at: Timestamp,
    updated_at: Timestamp,
    placeholder: String,
    randomized_placeholder: bool,
}

impl From<v1::Secret> for Secret {
    fn from(wire: v1::Secret) -> Self {
        Self {
            id: format!("{ID_PREFIX}{}", wire.secret_id),
            placeholder: format!("{PLACEHOLDER}{}}}", wire.name),
            name: wire.name,
            current_version: wire.version,
            metadata: wire.labels,
            created_at: sandbox::timestamp(wire.create_time),
            updated_at: sandbox::timestamp(wire.update_time),
            randomized_placeholder: false,
        }
    }
}

/// The secrets of the caller's namespace, by name.
pub(super) async fn all(caller: &Caller) -> Result<Vec<v1::Secret>, ApiError> {
    let request = v1::ListSecretsRequest { namespace: caller.namespace().to_owned(), read: None };
    Ok(caller.client.list_secrets(request).await?.secrets)
}

/// Selects a secret by its id or name. E2B's names are in lower case, but those of `sandkeeper secret set` need not be.
pub(super) fn select<'a>(secrets: &'a [v1::Secret], text: &str) -> Option<&'a v1::Secret> {
    let id = text.strip_prefix(ID_PREFIX);
    let lower = text.to_ascii_lowercase();
    let exact = secrets.iter().find(|secret| secret.name == text || Some(secret.secret_id.as_str()) == id);
    exact.or_else(|| secrets.iter().find(|secret| secret.name == lower))
}

async fn find(caller: &Caller, id: &str) -> Result<v1::Secret, ApiError> {
    select(&all(caller).await?, id)
        .cloned()
        .ok_or_else(|| ApiError::new(Reason::SecretNotFound, format!("secret {id:?} was not found")))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Page {
    limit: Option<usize>,
    /// The last name of the previous page.
    #[serde(default)]
    next_token: String,
}

async fn list(caller: Caller, Query(page): Query<Page>) -> Result<Response, ApiError> {
    let limit = paging::limit(page.limit)?;
    let mut secrets = all(&caller).await?;
    secrets.retain(|secret| secret.name > page.next_token);
    let next_token = (secrets.len() > limit).then(|| secrets[limit - 1].name.clone());
    Ok(paging::respond(secrets.into_iter().take(limit).map(Secret::from).collect(), next_token))
}

async fn describe(caller: Caller, Path(id): Path<String>) -> Result<Json<Secret>, ApiError> {
    Ok(Json(find(&caller, &id).await?.into()))
}

#[derive(Deserialize)]
struct NewSecret {
    name: String,
    value: String,
    metadata: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    other: OtherOptions,
}

async fn create(caller: Caller, Json(new): Json<NewSecret>) -> Result<Created<Secret>, ApiError> {
    new.other.reject()?;
    let name = new.name.to_ascii_lowercase();
    if name.starts_with(ID_PREFIX) {
        return Err(ApiError::invalid("name", format_args!("must not begin with {ID_PREFIX}, as ids do")));
    }
    let version = Version { value: new.value, metadata: new.metadata };
    set(&caller, name, None, version).await.map(Created)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Version {
    value: String,
    /// None: the secret keeps its metadata.
    metadata: Option<BTreeMap<String, String>>,
}

async fn update(
    caller: Caller,
    Path(id): Path<String>,
    Json(version): Json<Version>,
) -> Result<Json<Secret>, ApiError> {
    let secret = find(&caller, &id).await?;
    set(&caller, secret.name, Some(secret.secret_id), version).await.map(Json)
}

/// Without an id, the secret must be new.
async fn set(
    caller: &Caller,
    name: String,
    id: Option<String>,
    version: Version,
) -> Result<Secret, ApiError> {
    let request = v1::SetSecretRequest {
        namespace: caller.namespace().to_owned(),
        name,
        value: version.value,
        set_labels: version.metadata.is_some(),
        labels: version.metadata.unwrap_or_default(),
        must_be_new: id.is_none(),
        expected_secret_id: id.unwrap_or_default(),
        request_id: String::new(),
    };
    let response = caller.client.set_secret(request).await.map_err(sandbox::in_e2b_terms)?;
    Ok(response.secret.unwrap_or_default().into())
}

async fn delete(caller: Caller, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    let namespace = caller.namespace().to_owned();
    let name = find(&caller, &id).await?.name;
    caller
        .client
        .delete_secret(v1::DeleteSecretRequest { namespace, name, request_id: String::new() })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
