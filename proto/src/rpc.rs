//! What the .proto files declare about each RPC. `sandkeeper/v1/annotations.proto` explains the rules.

use prost::Message;

use crate::v1;

/// One method of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rpc {
    /// The path of its requests, such as `/sandkeeper.v1.SandboxService/GetSandbox`.
    pub path: &'static str,
    /// Its request is a stream of messages.
    pub client_streaming: bool,
    /// Its response is a stream of messages.
    pub server_streaming: bool,
    /// It is a unary write with a request id, which `MultiplexWrites` can carry.
    pub may_be_multiplexed: bool,
    /// `None` for the protocol between control nodes, which only they may use.
    pub rule: Option<Rule>,
}

impl Rpc {
    /// Declares an RPC of another package, such as gRPC's health check, that anybody may call.
    pub const fn public(path: &'static str, client_streaming: bool, server_streaming: bool) -> Self {
        let rule = Rule {
            callers: &[Callers::Anybody],
            limit: Limit::Other,
            at_most_once: false,
            without_quorum: false,
        };
        Self { path, client_streaming, server_streaming, may_be_multiplexed: false, rule: Some(rule) }
    }
}

/// How control nodes admit an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rule {
    /// Who may call it in a secured cluster.
    pub callers: &'static [Callers],
    /// The per-user limit that it counts towards.
    pub limit: Limit,
    /// Once admitted, it must not fail with a status that clients retry.
    pub at_most_once: bool,
    /// A node that may have missed a revocation serves it too.
    pub without_quorum: bool,
}

/// A group of callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Callers {
    /// The role `admin`.
    Admins,
    /// Admins and operators.
    Operators,
    /// Admins, operators and users.
    Writers,
    /// Admins, operators, and viewers of the whole cluster.
    FleetReaders,
    /// Admins, operators, users and viewers.
    Readers,
    /// Gateways that act for no namespace.
    Gateways,
    /// The holders of a join token.
    JoinTokens,
    /// Agents.
    Agents,
    /// Control nodes.
    Nodes,
    /// Anybody, even without credentials.
    Anybody,
}

/// A kind of per-user limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// Ordinary calls.
    Other,
    /// Creates one sandbox.
    Create,
    /// Creates several sandboxes. The handler counts them.
    Batch,
    /// Frees capacity.
    Release,
    /// Holds a stream.
    Stream,
}

/// The request of an RPC that has one request and one response.
pub trait Unary: Message {
    /// The path of the RPC.
    const PATH: &'static str;
    /// Its response.
    type Response: Message + Default;

    /// How fresh the response must be, if this is a read that says so.
    fn read_options(&self) -> Option<v1::ReadOptions> {
        None
    }
}

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));
