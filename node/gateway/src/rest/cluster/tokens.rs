//! The cluster's tokens, for admins.

use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{IdempotencyKey, Json, Path, Query, Seconds};
use crate::rest::call::NoQuery;
use crate::rest::json::values::{Time, convert_all, enumeration, lower_case};
use crate::rest::operation::{Operation, operations};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![list_tokens, create_token, revoke_token]
}

enumeration! {
    /// What a token's sandboxes may use of their host.
    Grant { HostNetwork, HostPorts, Process, Nesting, Devices }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Token {
    name: String,
    #[cfg_attr(test, schema(examples("user")))]
    role: String,
    /// Empty if the token is not limited to a namespace.
    namespace: String,
    grants: Vec<Grant>,
    /// `active`, `expired`, `used` or `disabled`.
    state: String,
    create_time: Option<Time>,
    expire_time: Option<Time>,
    /// When it was last used, to the hour.
    last_use_time: Option<Time>,
    /// Whether it is a long-lived token that expires within a week.
    expires_soon: bool,
    /// Present only in the response to its creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
}

impl From<v1::Token> for Token {
    fn from(wire: v1::Token) -> Self {
        Self {
            role: lower_case(wire.role().as_str_name(), "ROLE_"),
            grants: wire.grants().filter_map(Grant::from_wire).collect(),
            name: wire.name,
            namespace: wire.namespace,
            state: wire.state,
            create_time: Time::from_nanos(wire.create_time),
            expire_time: Time::from_nanos(wire.expire_time),
            last_use_time: Time::from_nanos(wire.last_use_time),
            expires_soon: wire.expires_soon,
            secret: None,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TokenList {
    /// Ordered by name.
    tokens: Vec<Token>,
}

/// List all tokens
#[cfg_attr(test, utoipa::path(get, path = "/v1/tokens", tag = "tokens", responses((status = 200, body = TokenList))))]
async fn list_tokens(caller: Caller, _query: Query<NoQuery>) -> Result<Json<TokenList>, ApiError> {
    Ok(Json(TokenList {
        tokens: convert_all(caller.client.list_tokens(v1::ReadOptions::default()).await?.tokens),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum TokenRole {
    Admin,
    Operator,
    User,
    Viewer,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"name": "ci", "role": "user", "namespace": "default", "ttl": "30d"}))))]
struct NewToken {
    name: String,
    role: TokenRole,
    /// Required for a `user`, and optional for a `viewer`.
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    grants: Vec<Grant>,
    /// By default it never expires.
    ttl: Option<Seconds>,
}

/// Create a token
///
/// Its secret cannot be shown again. If the response is lost, revoke the token and create it again.
#[cfg_attr(test, utoipa::path(post, path = "/v1/tokens", tag = "tokens", responses((status = 201, body = Token))))]
async fn create_token(
    caller: Caller,
    _query: Query<NoQuery>,
    Json(request): Json<NewToken>,
) -> Result<(StatusCode, Json<Token>), ApiError> {
    let NewToken { name, role, namespace, grants, ttl } = request;
    let role = match role {
        TokenRole::Admin => v1::Role::Admin,
        TokenRole::Operator => v1::Role::Operator,
        TokenRole::User => v1::Role::User,
        TokenRole::Viewer => v1::Role::Viewer,
    };
    let role = role.into();
    let grants = convert_all(grants);
    let ttl = ttl.map(Into::into);
    let request = v1::CreateTokenRequest { name, role, namespace, grants, ttl, ..Default::default() };
    let created = caller.client.create_token(request).await?;
    Ok((
        StatusCode::CREATED,
        Json(Token { secret: Some(created.token), ..created.info.unwrap_or_default().into() }),
    ))
}

/// Revoke a token
///
/// The calls that use it end within 5 seconds.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/tokens/{name}", tag = "tokens", params(IdempotencyKey),
    responses((status = 204))))]
async fn revoke_token(
    caller: Caller,
    _query: Query<NoQuery>,
    Path(name): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    caller.client.revoke_token(v1::RevokeTokenRequest { name, request_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}
