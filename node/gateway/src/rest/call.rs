//! What the handlers extract from a request, besides its body.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use sandkeeper_client::{Client, v1};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{IDEMPOTENCY_KEY, parse_query};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct Namespace {
    /// Defaults to the token's namespace, or else `default`. In lists and events, `*` selects all that the token may read.
    namespace: Option<String>,
}

/// The query of a route that has no parameters of its own.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

/// The query of a list that is returned whole unless the caller asks for a page.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct PageQuery {
    /// Without it and `page_token`, the response has the whole list.
    pub page_size: u32,
    /// The `next_page_token` of the previous page.
    pub page_token: String,
}

impl PageQuery {
    pub(super) fn is_whole_list(&self) -> bool {
        self.page_size == 0 && self.page_token.is_empty()
    }
}

/// An authenticated request about objects of a namespace.
pub(super) struct Call<Q = NoQuery> {
    pub caller: Caller,
    pub namespace: String,
    /// The other query parameters.
    pub query: Q,
}

impl<Q: DeserializeOwned + Send> FromRequestParts<Gateway> for Call<Q> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, gateway).await?;
        let query = parts.uri.query().unwrap_or_default();
        let Namespace { namespace } = parse_query(query)?;
        let namespace =
            namespace.filter(|name| !name.is_empty()).unwrap_or_else(|| caller.namespace().to_owned());
        let others: Vec<_> = query.split('&').filter(|pair| !pair.starts_with("namespace=")).collect();
        Ok(Self { caller, namespace, query: parse_query(&others.join("&"))? })
    }
}

impl<Q> Call<Q> {
    pub(super) fn client(&self) -> &Client {
        &self.caller.client
    }

    /// The namespace of a list, where an empty one means all.
    pub(super) fn namespace_filter(&self) -> String {
        if self.namespace == "*" { self.caller.identity.namespace.clone() } else { self.namespace.clone() }
    }

    /// Refers to a sandbox by id if the text has the form of one, and otherwise by name.
    pub(super) fn sandbox(&self, text: String) -> v1::SandboxRef {
        let (sandbox_id, name) = if is_id(&text) { (text, String::new()) } else { (String::new(), text) };
        v1::SandboxRef { sandbox_id, namespace: self.namespace.clone(), name }
    }
}

/// Whether the text is a UUID, with or without hyphens.
pub(super) fn is_id(text: &str) -> bool {
    matches!(text.len(), 32 | 36) && Uuid::try_parse(text).is_ok()
}

/// Rejects `Idempotency-Key` on a route that cannot guarantee idempotency.
pub(super) struct NoIdempotencyKey;

impl<S: Send + Sync> FromRequestParts<S> for NoIdempotencyKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        if parts.headers.contains_key(IDEMPOTENCY_KEY) {
            let problem =
                "is not supported here, because the cluster does not record what happens inside a sandbox";
            return Err(ApiError::invalid(IDEMPOTENCY_KEY, problem));
        }
        Ok(Self)
    }
}
