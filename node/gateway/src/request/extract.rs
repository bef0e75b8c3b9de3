//! Extractors whose errors are JSON, and name the field or the limit, and the JSON bodies of responses.

use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use sandkeeper_client::Reason;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
#[cfg(test)]
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
#[cfg(test)]
use utoipa::openapi::schema::{ObjectBuilder, SchemaType};
#[cfg(test)]
use utoipa::openapi::{RefOr, Required, Schema, Type};
#[cfg(test)]
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::admission::Admission;
use crate::error::ApiError;

/// The largest body that is held in memory. The cluster's limit for a request is 1 MiB, and base64 adds a third.
pub(crate) const MAX_BODY_BYTES: usize = 2 * 1024 * 1024;
/// How long a client may take to send such a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The cluster's limit for a request id.
const MAX_KEY_BYTES: usize = 128;
/// About 100 years. It keeps every deadline far from overflow.
const MAX_DURATION: Duration = Duration::from_hours(100 * 365 * 24);

pub(crate) const IDEMPOTENCY_KEY: &str = "Idempotency-Key";

/// Reads a whole body into memory that counts for the request's owner. A declared length is checked before any of it is
/// read.
pub(crate) async fn read_body(request: Request) -> Result<Vec<u8>, ApiError> {
    read_body_within(request, MAX_BODY_BYTES, "upload large content as a file").await
}

/// Like [`read_body`], with another limit. `advice` ends the error for a larger body.
pub(crate) async fn read_body_within(
    request: Request,
    limit: usize,
    advice: &str,
) -> Result<Vec<u8>, ApiError> {
    let admission = Admission::from_extensions(request.extensions());
    let grow = |bytes: &mut Vec<u8>, length: usize| -> Result<(), ApiError> {
        if length > limit {
            let message = format!("the request body exceeds the limit of {limit} bytes; {advice}");
            return Err(ApiError::new(Reason::RequestTooLarge, message));
        }
        if length > bytes.capacity() {
            // The buffer grows here and not by itself, so that its memory is counted before it is allocated.
            let capacity = length.max(2 * bytes.capacity()).min(limit);
            admission.hold(capacity - bytes.capacity())?;
            bytes.reserve_exact(capacity - bytes.len());
        }
        Ok(())
    };
    let read = async {
        let mut bytes = Vec::new();
        grow(&mut bytes, usize::try_from(request.body().size_hint().lower()).unwrap_or(usize::MAX))?;
        let mut chunks = request.into_body().into_data_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|error| ApiError::invalid("body", format!("could not be read: {error}")))?;
            let length = bytes.len() + chunk.len();
            grow(&mut bytes, length)?;
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    };
    tokio::time::timeout(BODY_TIMEOUT, read).await.unwrap_or_else(|_| {
        let message = format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs());
        Err(ApiError::new(Reason::UploadTimeout, message))
    })
}

/// Parses a JSON object. No bytes count as `{}`.
pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    // serde would fill a struct from an array, by position.
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::invalid("body", "must be a JSON object"));
    }
    let mut parser = serde_json::Deserializer::from_slice(if bytes.is_empty() { b"{}" } else { bytes });
    let value = serde_path_to_error::deserialize(&mut parser).map_err(|error| field_error(&error, "body"))?;
    parser.end().map_err(|error| ApiError::invalid("body", error))?;
    Ok(value)
}

/// Counts the members of all arrays and objects. An empty one counts as one member.
pub(crate) fn count_values(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut is_text = false;
    let mut count = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            // An escaped quote does not end a string.
            b'\\' => _ = bytes.next(),
            b'"' => is_text = !is_text,
            b',' | b'[' | b'{' if !is_text => count += 1,
            _ => {}
        }
    }
    count
}

/// Parses a query string.
pub(crate) fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T, ApiError> {
    let pairs = url::form_urlencoded::parse(query.as_bytes());
    let parsed = serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(pairs));
    parsed.map_err(|error| field_error(&error, "query"))
}

/// Names the field that an error is about, or else `whole`.
fn field_error<E: std::fmt::Display>(error: &serde_path_to_error::Error<E>, whole: &str) -> ApiError {
    let path = error.path().to_string();
    ApiError::invalid(if matches!(path.as_str(), "." | "?") { whole } else { &path }, error.inner())
}

/// A JSON body of a request or a response. A request's `Content-Type` is ignored, so that `curl -d` works.
pub(crate) struct Json<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        parse_json(&read_body(request).await?).map(Self)
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

/// A JSON response with the status 201.
pub(crate) struct Created<T>(pub T);

impl<T: Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        (StatusCode::CREATED, Json(self.0)).into_response()
    }
}

/// The query parameters.
pub(crate) struct Query<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parse_query(parts.uri.query().unwrap_or_default()).map(Self)
    }
}

/// The parameters in the path.
pub(crate) struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let parsed = axum::extract::Path::from_request_parts(parts, state).await;
        parsed.map(|path| Self(path.0)).map_err(|error| ApiError::invalid("path", error.body_text()))
    }
}

/// The header `Idempotency-Key`, as the request id of a mutation. Empty if the header is absent.
pub(crate) struct IdempotencyKey(pub String);

impl<S: Send + Sync> FromRequestParts<S> for IdempotencyKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let Some(key) = parts.headers.get(IDEMPOTENCY_KEY) else { return Ok(Self(String::new())) };
        let key = key.to_str().unwrap_or_default();
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            let rule = format!("must have 1 to {MAX_KEY_BYTES} printable ASCII characters, without spaces");
            return Err(ApiError::invalid(IDEMPOTENCY_KEY, rule));
        }
        Ok(Self(key.to_owned()))
    }
}

#[cfg(test)]
impl IntoParams for IdempotencyKey {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let parameter = ParameterBuilder::new()
            .name(IDEMPOTENCY_KEY)
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some(
                "Repeating the request with the same key, at any gateway, has no further effect.",
            ))
            .schema(Some(
                ObjectBuilder::new()
                    .schema_type(Type::String)
                    .pattern(Some(format!("^[!-~]{{1,{MAX_KEY_BYTES}}}$"))),
            ));
        vec![parameter.build()]
    }
}

/// A duration. It is written as a number of seconds, and also read from text such as `1h30m`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seconds(pub Duration);

impl Seconds {
    /// None if the duration is unset or negative.
    pub(crate) fn from_wire(wire: Option<prost_types::Duration>) -> Option<Self> {
        wire?.try_into().ok().map(Self)
    }
}

impl From<Seconds> for prost_types::Duration {
    fn from(Seconds(duration): Seconds) -> Self {
        Self { seconds: duration.as_secs() as i64, nanos: duration.subsec_nanos() as i32 }
    }
}

impl Serialize for Seconds {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.subsec_nanos() {
            0 => serializer.serialize_u64(self.0.as_secs()),
            _ => serializer.serialize_f64(self.0.as_secs_f64()),
        }
    }
}

impl<'de> Deserialize<'de> for Seconds {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let from_number = |seconds| Duration::try_from_secs_f64(seconds).ok();
        let duration = match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => {
                text.parse().map_or_else(|_| sandkeeper_client::parse_duration(&text).ok(), from_number)
            }
            other => other.as_f64().and_then(from_number),
        };
        duration.filter(|duration| *duration <= MAX_DURATION).map(Self).ok_or_else(|| {
            D::Error::custom("must be a number of seconds or a text such as \"1h30m\", from 0 to 100 years")
        })
    }
}

#[cfg(test)]
impl PartialSchema for Seconds {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(SchemaType::from_iter([Type::Number, Type::String]))
            .description(Some("A number of seconds. A request may also give a text such as `1h30m`."))
            .minimum(Some(0))
            .examples([90])
            .into()
    }
}

#[cfg(test)]
impl ToSchema for Seconds {}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Sample {
        ttl: Seconds,
        ports: Vec<u16>,
    }

    #[test]
    fn errors_name_the_field() {
        let field = |body: &str| parse_json::<Sample>(body.as_bytes()).unwrap_err().field.unwrap();
        assert_eq!(field(r#"{"ports": [1, -1]}"#), "ports[1]");
        assert_eq!(field(r#"{"port": 1}"#), "port");
        for ttl in ["-1", "1e300", r#""NaN""#, r#""soon""#, r#""1000y""#, "true"] {
            assert_eq!(field(&format!(r#"{{"ttl": {ttl}}}"#)), "ttl");
        }
        for body in ["{", "{} {}", " [1]", "null"] {
            assert_eq!(field(body), "body");
        }
        assert_eq!(parse_query::<Sample>("ttl=x").unwrap_err().field.unwrap(), "ttl");
    }

    #[test]
    fn a_duration_is_a_number_or_a_text() {
        let expected = Seconds(Duration::from_millis(90_500));
        for body in [r#"{"ttl": 90.5}"#, r#"{"ttl": "1m30s500ms"}"#] {
            assert_eq!(parse_json::<Sample>(body.as_bytes()).unwrap().ttl, expected);
        }
        assert_eq!(parse_query::<Sample>("ttl=90.5").unwrap().ttl, expected);
        assert!(parse_json::<Sample>(b"").unwrap().ports.is_empty());
    }
}
