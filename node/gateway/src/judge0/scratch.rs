//! Counts the memory of a request that handles submissions one after the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use crate::admission::Admission;
use crate::error::ApiError;

/// Memory that each submission of a request reuses, so that only the largest need counts.
#[derive(Clone)]
pub(super) struct Scratch {
    pub admission: Admission,
    bytes: Arc<AtomicUsize>,
}

impl Scratch {
    pub(super) fn new(admission: Admission) -> Self {
        Self { admission, bytes: Arc::default() }
    }

    pub(super) fn grow_to(&self, bytes: usize) -> Result<(), ApiError> {
        self.admission.hold(bytes.saturating_sub(self.bytes.load(Ordering::Relaxed)))?;
        self.bytes.fetch_max(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Stops counting all memory of the request.
    pub(super) fn release(&self) {
        self.admission.release_memory();
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// The request's memory counts until the connection has sent these bytes.
    pub(super) fn into_body(self, json: String) -> Bytes {
        self.admission.into_body(json.into_bytes())
    }

    pub(super) fn respond(self, status: StatusCode, json: String) -> Response {
        (status, [(CONTENT_TYPE, "application/json")], self.into_body(json)).into_response()
    }
}
