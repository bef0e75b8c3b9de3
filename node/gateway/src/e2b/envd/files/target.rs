//! Translates envd's paths for `FileService`, and its errors for the SDKs.

use axum::http::StatusCode;
use sandkeeper_client::{ClientError, Reason, v1};

use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::EnvdError;
use crate::e2b::envd::home::from_home;
use crate::error::ApiError;

/// An empty path would name the user's home, which no caller means to change.
pub(super) fn required<'a>(field: &str, path: &'a str) -> Result<&'a str, ApiError> {
    if path.is_empty() { Err(ApiError::invalid(field, "must not be empty")) } else { Ok(path) }
}

/// As in envd, the user only owns new files, and root's permissions apply. The token could name root anyway.
pub(super) fn file(access: &SandboxAccess, path: &str) -> v1::FileRef {
    v1::FileRef {
        sandbox: Some(access.sandbox.clone()),
        path: from_home(path),
        user: access.user.clone(),
        privileged: true,
    }
}

/// Like [`file`], but the operation fails unless the path is a directory.
pub(super) fn directory(access: &SandboxAccess, path: &str) -> v1::FileRef {
    let mut file = file(access, path);
    file.path.push('/');
    file
}

/// Calls `FileService`, and wakes the sandbox if it sleeps.
pub(super) async fn call<T, F>(access: &SandboxAccess, call: impl Fn() -> F) -> Result<T, EnvdError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    access.awake(call).await.map_err(|EnvdError(error)| EnvdError(with_envd_status(error)))
}

/// Gives an error from the sandbox the status by which the SDKs choose their exception.
pub(super) fn with_envd_status(error: ApiError) -> ApiError {
    let status = match error.reason {
        // An unknown user or group must not be mistaken for a missing file.
        Reason::NotFoundInSandbox if error.cause == v1::ErrorCause::NoSuchUser => StatusCode::UNAUTHORIZED,
        Reason::InvalidOperation => StatusCode::BAD_REQUEST,
        Reason::NoSpaceInSandbox => StatusCode::INSUFFICIENT_STORAGE,
        _ => error.status,
    };
    ApiError { status, ..error }
}
