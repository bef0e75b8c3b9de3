//! Errors in the two shapes of Judge0's API.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{ClientError, Reason};
use serde_json::{Value, json};

use crate::error::ApiError;

#[derive(Clone, Debug)]
pub(super) enum Error {
    /// 422, with `{"ATTRIBUTE": ["PROBLEM"]}`.
    Attributes(BTreeMap<&'static str, [String; 1]>),
    /// `{"error": "MESSAGE"}`.
    Request(ApiError),
}

impl Error {
    pub(super) fn attribute(name: &'static str, problem: impl Into<String>) -> Self {
        Self::Attributes([(name, [problem.into()])].into())
    }

    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        ApiError::with_status(status, Reason::Unknown, message).into()
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn body(&self) -> Value {
        match self {
            Self::Attributes(problems) => json!(problems),
            Self::Request(error) => json!({ "error": error.message }),
        }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        Self::Request(error)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::Request(error.into())
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let body = self.body();
        match self {
            Self::Attributes(_) => (StatusCode::UNPROCESSABLE_ENTITY, Json(body)).into_response(),
            Self::Request(error) => error.into_response().map(|_| body.to_string().into()),
        }
    }
}
