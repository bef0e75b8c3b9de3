//! Authenticates a request, and reads the parameters that the routes share.

use std::collections::BTreeMap;

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use serde_json::{Map, Value};

use super::edition::Edition;
use super::error::Error;
use super::scratch::Scratch;
use super::view::View;
use crate::admission::Admission;
use crate::config::Judge0Config;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::{Caller, header, presented_token};

const TOKEN_HEADER: &str = "X-Auth-Token";
/// Applications for hosted Judge0 send their token in this.
const HOSTED_TOKEN_HEADER: &str = "X-RapidAPI-Key";
/// The parameters that a body may have too.
const BODY_PARAMETERS: [&str; 3] = ["wait", "base64_encoded", "fields"];

/// A request with a valid token.
#[derive(Clone)]
pub(super) struct Call {
    pub gateway: Gateway,
    pub caller: Caller,
    pub edition: Edition,
    pub scratch: Scratch,
    uri: Uri,
    /// The parameters from the headers and the body.
    others: BTreeMap<&'static str, String>,
}

impl Call {
    pub(super) fn config(&self) -> &Judge0Config {
        &self.gateway.config().judge0
    }

    /// Adds the parameters in a body. As in Judge0, only strings count, so JSON's `true` sets no flag.
    pub(super) fn take_parameters(&mut self, body: &mut Map<String, Value>) {
        for name in BODY_PARAMETERS {
            if let Some(Value::String(text)) = body.remove(name) {
                self.others.insert(name, text);
            }
        }
    }

    /// A parameter, unless it is empty.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        parameter(&self.uri, name).or_else(|| self.others.get(name).filter(|text| !text.is_empty()).cloned())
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
        let uri = parts.uri.clone();
        let headers = &parts.headers;
        let in_query = parameter(&uri, TOKEN_HEADER);
        let token =
            header(headers, TOKEN_HEADER).or(in_query.as_deref()).or_else(|| presented_token(headers));
        let token = token.filter(|token| !token.is_empty()).or_else(|| header(headers, HOSTED_TOKEN_HEADER));
        let token = token.filter(|token| !token.is_empty()).ok_or_else(|| {
            ApiError::unauthenticated(format!(
                "the request has no token; send a Sandkeeper token in `{TOKEN_HEADER}`"
            ))
        })?;
        let admission = Admission::from_extensions(&parts.extensions);
        let caller = Caller::admit(gateway, token, &admission).await?;
        let edition = Edition::from_path(uri.path());
        let scratch = Scratch::new(admission);
        let others = header(headers, "tokens").map(|text| ("tokens", text.to_owned())).into_iter().collect();
        Ok(Self { gateway: gateway.clone(), caller, edition, scratch, uri, others })
    }
}
