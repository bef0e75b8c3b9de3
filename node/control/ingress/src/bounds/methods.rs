//! How the request body of each gRPC method is bounded.

use crate::rpcs;

/// The only method whose input is paced by another caller, who may be slow for any length of time.
const TUNNEL: &str = "/sandkeeper.v1.AgentService/Tunnel";

const SIGN_IN: &str = "/sandkeeper.v1.LoginService/SignIn";
/// Twice the largest JWT, so that the error for a slightly larger one names that limit.
const SIGN_IN_BYTES: usize = 64 * 1024;
/// The largest message for other public methods, which carry at most a name.
const STANDARD_MESSAGE_BYTES: usize = 4 * 1024;

/// The shape of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// One message. The request is unfinished until its body ends.
    Single,
    /// Any number of messages, with pauses of any length between them.
    Stream,
    /// A stream whose input after the first message is bounded by the number of tunnels, and is never evicted.
    Tunnel,
}

impl Shape {
    pub(super) fn for_path(path: &str) -> Self {
        if path == TUNNEL {
            Self::Tunnel
        } else if rpcs::find(path).is_some_and(|rpc| rpc.client_streaming) {
            Self::Stream
        } else {
            Self::Single
        }
    }
}

/// The largest message of a method, on a port that allows `port_limit` bytes.
pub(super) fn max_message_bytes(path: &str, port_limit: usize) -> usize {
    match path {
        SIGN_IN => SIGN_IN_BYTES,
        _ if rpcs::is_public(path) => STANDARD_MESSAGE_BYTES,
        _ => port_limit,
    }
}
