//! Authenticates a request, and reads the parameters that the routes share.

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;

use super::edition::Edition;
use super::error::Error;
use super::scratch::Scratch;
use super::view::View;
use crate::admission::{Admission, claim_of};
use crate::auth::{Caller, header, presented_token};
use crate::config::Judge0Config;
use crate::error::ApiError;
use crate::gateway::Gateway;

const TOKEN: &str = "X-Auth-Token";

/// A request with a valid token.
#[derive(Clone)]
pub(super) struct Call {
    pub gateway: Gateway,
    pub caller: Caller,
    pub edition: Edition,
    pub scratch: Scratch,
    uri: Uri,
}

impl Call {
    pub(super) fn config(&self) -> &Judge0Config {
        &self.gateway.config().judge0
    }

    /// A query parameter, unless it is empty.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        parameter(&self.uri, name)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| value == "true")
    }

    pub(super) fn is_base64(&self) -> bool {
        self.flag("base64_encoded")
    }

    pub(super) fn view(&self) -> Result<View, Error> {
        View::new(self.parameter("fields").as_deref(), self.is_base64())
    }
}

fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = url::form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.into_owned())
}

impl FromRequestParts<Gateway> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, Error> {
        let (uri, headers) = (parts.uri.clone(), &parts.headers);
        let in_query = parameter(&uri, TOKEN);
        let token = header(headers, TOKEN).or(in_query.as_deref()).or_else(|| presented_token(headers));
        let token = token.filter(|token| !token.is_empty()).ok_or_else(|| {
            ApiError::unauthenticated(format!(
                "the request has no token; send a Sandkeeper token in `{TOKEN}`"
            ))
        })?;
        let caller = Caller::with_token(gateway, token).await?;
        let admission = Admission::of(&parts.extensions);
        admission.admit(claim_of(&caller.identity))?;
        let (edition, scratch) = (Edition::of(uri.path()), Scratch::new(admission));
        Ok(Self { gateway: gateway.clone(), caller, edition, scratch, uri })
    }
}
