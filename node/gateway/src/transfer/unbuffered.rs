//! Keeps a proxy from holding back the parts of a streamed response.

use axum::http::HeaderName;

/// The header that turns off nginx's buffering for one response.
pub(crate) const UNBUFFERED: (HeaderName, &str) = (HeaderName::from_static("x-accel-buffering"), "no");
