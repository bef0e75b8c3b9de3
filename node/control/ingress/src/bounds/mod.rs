//! Bounds what a port holds for requests that have not fully arrived, whoever sends them.
//!
//! | what | bound | module |
//! | --- | --- | --- |
//! | a message that is still arriving | a deadline, and a budget of bytes | `upload` |
//! | input that a handler has not read | a second budget of bytes | `upload` |
//! | a connection without an authorized call | a budget of connections | `connection` |
//! | an HTTP/2 preface, an HTTP/1 request | a deadline and a size | `socket` |
//! | all connections | the open file limit | `files` |
//!
//! A full budget evicts the oldest holder of the namespace that holds the most. Rejecting newcomers would let stalled
//! clients lock out everyone else.

mod budget;
mod connection;
mod files;
mod framing;
mod methods;
mod port;
mod receiver;
mod rejection;
mod socket;
#[cfg(test)]
mod tests;
mod upload;

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, Request};
use sandkeeper_statemachine::Label;
use sandkeeper_transport::shares::{Full, Permit};
use tonic::body::Body;

pub use self::budget::{Budget, Holder};
pub use self::files::{Incoming, LEAST_FILES, Reserve, open_files, share_of_files};
use self::methods::Shape;
use self::port::Port;
pub use self::port::{Bounds, Counters};
use self::receiver::Receiver;
pub use self::rejection::exhausted;
pub use self::socket::Guarded;
use self::socket::{Accepted, Protocol};
use crate::rpcs::is_public;

/// The metadata key under which the error for an oversized message has the limit in bytes.
pub const LIMIT_KEY: &str = "sandkeeper-limit-bytes";

/// About what a header costs in memory beside its name and value.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// The bounds of one port. Clones share the budgets.
#[derive(Clone)]
pub struct Ingress(Arc<Port>);

impl Ingress {
    pub fn new(bounds: Bounds, counters: Counters) -> Self {
        Self(Arc::new(Port::new(bounds, counters)))
    }

    /// A function that bounds connections to a gRPC port. Their requests must pass through [`Self::request`].
    pub fn grpc_sockets<S>(&self) -> impl Fn(S) -> Guarded<S> + use<S> {
        let port = Arc::clone(&self.0);
        move |socket| Guarded::new(socket, Protocol::Http2, &port)
    }

    /// Like [`Self::grpc_sockets`], for connections beyond the open file limit. They are closed after a moment.
    pub fn excess_sockets<S>(&self) -> impl Fn(S) -> Guarded<S> + use<S> {
        let port = Arc::clone(&self.0);
        move |socket| Guarded::new(socket, Protocol::Excess, &port)
    }

    /// Bounds a connection to the HTTP port.
    pub fn http_socket<S>(&self, socket: S) -> Guarded<S> {
        Guarded::new(socket, Protocol::Http1, &self.0)
    }

    /// Bounds the body of a gRPC request, and adds the socket's `ConnectionInfo` to its extensions.
    pub fn request(&self, request: Request<Body>) -> Request<Body> {
        let (mut head, body) = request.into_parts();
        let mut connection = None;
        if let Some(accepted) = head.extensions.get::<Accepted>().cloned() {
            head.extensions.insert(accepted.info);
            connection = Some(accepted.connection);
        }
        let path = head.uri.path();
        let max_message_bytes = methods::max_message_bytes(path, self.0.max_message_bytes);
        let receiver = Receiver::new(body, Shape::for_path(path), max_message_bytes);
        let header_bytes = || path.len() + size_of_headers(&head.headers);
        let upload::Bounded { body, charges } =
            upload::bounded(receiver, is_public(path), header_bytes, &self.0, connection);
        if let Some(charges) = charges {
            head.extensions.insert(charges);
        }
        Request::from_parts(head, body)
    }
}

/// Exempts the connection of an authorized request from eviction.
pub fn trust(extensions: &Extensions) {
    if let Some(accepted) = extensions.get::<Accepted>() {
        accepted.connection.trust();
    }
}

/// Like [`trust`], if `permit` returns one. The connection holds it until it is closed.
pub fn trust_within(
    extensions: &Extensions,
    permit: impl FnOnce() -> Result<Permit, Full>,
) -> Result<(), Full> {
    extensions.get::<Accepted>().map_or(Ok(()), |accepted| accepted.connection.trust_within(permit))
}

/// Whether the connection of a request is beyond the open file limit, so that the request must be rejected.
pub fn is_excess(extensions: &Extensions) -> bool {
    extensions.get::<Accepted>().is_some_and(|accepted| accepted.is_excess)
}

/// Charges what a request buffers to a namespace, from now on.
pub fn charge_to(extensions: &Extensions, namespace: &Label) {
    if let Some(charges) = extensions.get::<upload::Charges>() {
        charges.move_to(namespace);
    }
}

fn size_of_headers(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES).sum()
}
