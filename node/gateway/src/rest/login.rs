//! Signing in. These routes need no token.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{ConnectInfo, FromRequest, FromRequestParts, Request, State};
use axum::http::request::Parts;
use sandkeeper_client::v1;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::rate::client_of;
use crate::request::extract::{Json, Query};
use crate::rest::call::NoQuery;
use crate::rest::json::owner::Owner;
use crate::rest::json::values::Time;
use crate::rest::operation::{Operation, operations};
use crate::telemetry::audit;
use crate::tokens::providers::failure;

/// A body holds at most a JWT.
const MAX_BODY_BYTES: usize = 2 * sandkeeper_oidc::MAX_JWT_BYTES;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![list_providers, authorize, sign_in]
}

/// A request without a token that is within its address's rate.
struct Anonymous;

impl FromRequestParts<Gateway> for Anonymous {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, ApiError> {
        let remote = parts.extensions.get::<ConnectInfo<SocketAddr>>();
        gateway.providers().admit(remote.map(|remote| client_of(remote.0))).map(|()| Self)
    }
}

/// A JSON body with tighter bounds than those of callers with a token.
struct SmallJson<T>(T);

impl<T: DeserializeOwned> FromRequest<Gateway> for SmallJson<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &Gateway) -> Result<Self, ApiError> {
        let read = timeout(BODY_TIMEOUT, to_bytes(request.into_body(), MAX_BODY_BYTES)).await;
        let rule = || format!("must have at most {MAX_BODY_BYTES} bytes, and arrive within 10 s");
        let bytes = read.ok().and_then(Result::ok).ok_or_else(|| ApiError::invalid("body", rule()))?;
        serde_json::from_slice(&bytes).map(Self).map_err(|error| ApiError::invalid("body", error))
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ProviderList {
    /// The names of the issuers with which people can sign in.
    providers: Vec<String>,
}

/// List the identity providers
#[cfg_attr(test, utoipa::path(get, path = "/v1/login/providers", tag = "login", security(()),
    responses((status = 200, body = ProviderList))))]
async fn list_providers(
    _caller: Anonymous,
    State(gateway): State<Gateway>,
    _query: Query<NoQuery>,
) -> Result<Json<ProviderList>, ApiError> {
    let listed = gateway.providers().list(gateway.own_client()).await?;
    Ok(Json(ProviderList { providers: listed.iter().map(|provider| provider.name.clone()).collect() }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"provider": "corp", "redirect_uri": "https://sandboxes.example/"}))))]
struct NewAuthorization {
    provider: String,
    /// Where the provider sends the browser back to. It must be registered there.
    redirect_uri: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Authorization {
    /// The provider's page.
    url: String,
    /// Accept only a redirect that brings this back.
    state: String,
    /// Keep it secret, and send it with the code.
    verifier: String,
}

/// Begin a sign-in in a browser
///
/// The gateway keeps nothing, so any gateway can complete it.
#[cfg_attr(test, utoipa::path(post, path = "/v1/login/authorizations", tag = "login", security(()),
    request_body = NewAuthorization, responses((status = 200, body = Authorization))))]
async fn authorize(
    _caller: Anonymous,
    State(gateway): State<Gateway>,
    _query: Query<NoQuery>,
    SmallJson(request): SmallJson<NewAuthorization>,
) -> Result<Json<Authorization>, ApiError> {
    let flows = gateway.providers().flows(gateway.own_client(), &request.provider).await?;
    let begun = flows.authorize(&request.redirect_uri, false).map_err(failure)?;
    Ok(Json(Authorization { url: begun.url, state: begun.state, verifier: begun.verifier }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(Serialize, utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct AuthorizationCode {
    provider: String,
    redirect_uri: String,
    /// What the redirect has brought.
    code: String,
    verifier: String,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"jwt": "HEADER.CLAIMS.SIGNATURE"}))))]
struct NewLogin {
    /// A JWT of one of the cluster's issuers. Set either this or `authorization`.
    jwt: Option<String>,
    authorization: Option<AuthorizationCode>,
    /// If set, only the rules that give access to this namespace count.
    namespace: String,
    /// The secret of a login to extend. If it has ended, the response has a new one.
    renews: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Login {
    /// Its secret.
    token: String,
    subject: Option<Owner>,
    /// Empty if it is not limited to a namespace.
    namespace: String,
    expire_time: Option<Time>,
}

/// Exchange a JWT or an authorization code for a token
#[cfg_attr(test, utoipa::path(post, path = "/v1/login", tag = "login", security(()), request_body = NewLogin,
    responses((status = 200, body = Login))))]
async fn sign_in(
    _caller: Anonymous,
    State(gateway): State<Gateway>,
    _query: Query<NoQuery>,
    SmallJson(request): SmallJson<NewLogin>,
) -> Result<Json<Login>, ApiError> {
    let NewLogin { jwt, authorization, namespace, renews } = request;
    let client = audit::attributed(gateway.own_client());
    let jwt = match (jwt, authorization) {
        (Some(jwt), None) => jwt,
        (None, Some(AuthorizationCode { provider, redirect_uri, code, verifier })) => {
            let flows = gateway.providers().flows(&client, &provider).await?;
            gateway.providers().redeem(&flows, &code, &verifier, &redirect_uri).await?.id_token
        }
        _ => return Err(ApiError::invalid("body", "must have either jwt or authorization")),
    };
    let response = client.sign_in(v1::SignInRequest { jwt, namespace, renews, ..Default::default() }).await?;
    let info = response.info.unwrap_or_default();
    Ok(Json(Login {
        token: response.token,
        subject: info.subject.map(Into::into),
        namespace: info.namespace,
        expire_time: Time::from_nanos(info.expire_time),
    }))
}
