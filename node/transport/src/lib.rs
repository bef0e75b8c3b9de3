//! Dialing and listening for control nodes, agents and clients.
//!
//! Architecture invariant: every gRPC channel and every listener of a control node is created here, so that a change to
//! how connections are made is made once. Callers choose timeouts and window sizes. Connections into a
//! sandbox are the agent's, because they are made inside the sandbox's network namespace.

pub mod address;
#[doc(hidden)]
pub mod bulk;
mod coalescing;
mod dial;
pub mod http;
mod listen;
pub mod replay;
mod resets;
pub mod shares;
pub mod status;
pub mod tls;

pub use coalescing::CoalescingSocket;
pub use dial::{
    Keepalive, Network, SourcePort, connect_lazy, connect_lazy_direct, dial_through, endpoint, is_silent,
    refuses_connections,
};
pub use listen::{Http2Limits, Listener, bind, grpc_server, incoming};
pub use tls::ConnectionInfo;
