//! Shares the gateway's capacity among namespaces.
//!
//! The router gives each request an [`Admission`], and keeps it until the response has ended. The extractor that
//! authenticates the request names its owner. Everything that the request holds from then on counts for that owner.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use bytes::Bytes;
use parking_lot::Mutex;
use sandkeeper_client::{Reason, v1};
use sandkeeper_transport::shares::{Claim, Full, Permit, Pool};

use crate::config::{Config, Limit};
use crate::error::ApiError;

/// A request may hold this much without using the memory pool, so that large bodies do not block small requests. Larger
/// amounts are rounded up to a multiple of it.
const FREE_BYTES: usize = 16 * 1024;
/// The owner of a request that nothing has authenticated.
const NO_NAMESPACE: &str = "";

/// What all HTTP requests of a gateway share.
#[derive(Clone)]
pub(crate) struct Capacity {
    requests: Pool,
    transfers: Pool,
    /// The requests that wait for the cluster's capacity. They are a small part of all requests, so that those which would
    /// free capacity are still admitted. By default, a namespace's share is also below a control node's limit on one user's
    /// calls.
    queued: Pool,
    memory: Pool,
}

impl Capacity {
    pub(crate) fn new(config: &Config) -> Self {
        let Limit { size: requests, remedy } = config.requests();
        Self {
            requests: Pool::new(requests, "open requests of this gateway", remedy),
            transfers: Pool::new(requests.div_ceil(4), "file transfers of this gateway", remedy),
            queued: Pool::new(requests.div_ceil(10), "waiting creates and resumes of this gateway", remedy),
            memory: Pool::new(
                config.body_bytes(),
                "bytes of this gateway's memory for request bodies and command output",
                "raise `max_body_memory` on the gateway",
            ),
        }
    }

    /// Counts a request, a preview connection or a WebSocket.
    pub(crate) fn request(&self, claim: &Claim) -> Result<Permit, ApiError> {
        self.requests.take(claim).map_err(|full| ApiError::limit(Reason::TooManyRequests, full))
    }
}

/// The owner of a caller's requests.
pub(crate) fn claim_of(identity: &v1::WhoAmIResponse) -> Claim {
    match identity.role() {
        v1::Role::Admin | v1::Role::Operator => Claim::operator(None),
        _ => Claim::namespace(&identity.namespace),
    }
}

/// What one request holds. It is released when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Admission(Arc<Mutex<Held>>);

struct Held {
    capacity: Capacity,
    owner: Option<Claim>,
    permits: Vec<Permit>,
    memory: Vec<Permit>,
    /// Bytes that are paid for, but not used yet.
    spare_bytes: usize,
}

impl Held {
    fn claim(&self) -> Claim {
        self.owner.clone().unwrap_or_else(|| Claim::namespace(NO_NAMESPACE))
    }
}

impl Admission {
    pub(crate) fn new(capacity: Capacity) -> Self {
        Self(Arc::new(Mutex::new(Held {
            capacity,
            owner: None,
            permits: Vec::new(),
            memory: Vec::new(),
            spare_bytes: FREE_BYTES,
        })))
    }

    /// The admission of a request. One that has not passed the router shares nothing.
    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_else(|| Self::new(Capacity::new(&Config::default())))
    }

    /// Counts the request for `owner`, unless it is counted already.
    pub(crate) fn admit(&self, owner: Claim) -> Result<(), ApiError> {
        let held = &mut *self.0.lock();
        if held.owner.is_none() {
            held.permits.push(held.capacity.request(&owner)?);
            held.owner = Some(owner);
        }
        Ok(())
    }

    /// Counts the request as an upload or a download.
    pub(crate) fn transfer(&self) -> Result<(), ApiError> {
        let held = &mut *self.0.lock();
        let taken = held.capacity.transfers.take(&held.claim());
        held.permits.push(taken.map_err(|full| ApiError::limit(Reason::TooManyTransfers, full))?);
        Ok(())
    }

    /// Counts the request as one that waits for the cluster's capacity, until the permit is dropped.
    pub(crate) fn queue(&self) -> Result<Permit, Full> {
        let held = self.0.lock();
        held.capacity.queued.take(&held.claim())
    }

    /// The request's memory counts until the connection has sent these bytes.
    pub(crate) fn into_body(self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Unsent { bytes, _admission: self })
    }

    /// Counts further `bytes` of memory. Call this before you allocate them.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), ApiError> {
        let held = &mut *self.0.lock();
        let missing = bytes.saturating_sub(held.spare_bytes).next_multiple_of(FREE_BYTES);
        if missing > 0 {
            let taken = held.capacity.memory.take_many(&held.claim(), missing);
            held.memory.push(taken.map_err(|full| ApiError::limit(Reason::BodyMemoryExhausted, full))?);
        }
        held.spare_bytes = held.spare_bytes + missing - bytes;
        Ok(())
    }

    /// Stops counting all memory. Call this after you have freed it, if the request goes on to wait.
    pub(crate) fn release_memory(&self) {
        let held = &mut *self.0.lock();
        held.memory.clear();
        held.spare_bytes = FREE_BYTES;
    }
}

struct Unsent {
    bytes: Vec<u8>,
    _admission: Admission,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Admission {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(Self::from_extensions(&parts.extensions))
    }
}

/// Counts a request as an upload or a download. It must follow the extractor that authenticates the request.
pub(crate) struct Transfer;

impl<S: Send + Sync> FromRequestParts<S> for Transfer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Admission::from_extensions(&parts.extensions).transfer().map(|()| Self)
    }
}
