//! What an agent asks of an egress proxy, with one connection for each request. Both bodies are [`Sandboxes`].
//!
//! An agent also sends these to the proxies of earlier releases, so all but `Start` must stay compatible.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use ipnet::Ipv4Net;
use sandkeeper_proto::v1;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Serves these sandboxes, on the listeners among the files or on new ones.
    Start(Settings),
    /// Applies the plans of these sandboxes.
    Set,
    /// Closes the connections from this address, and returns its log.
    Remove(Ipv4Addr),
    /// Returns the log of this address.
    Log(Ipv4Addr),
    /// Stops accepting, and returns the listeners and all sandboxes. Fails unless the proxy has this reach.
    Retire(Reach),
    /// The agent is alive.
    Ping,
}

/// The decisions since the last response (protocol, outcome and count), or an error.
pub(super) type Response = Result<Vec<((i32, i32), u64)>, String>;

/// The sandboxes and listening sockets that accompany a [`Response`].
#[derive(Default)]
pub(super) struct Reply {
    pub(super) sandboxes: Sandboxes,
    /// Only a proxy that retires returns them.
    pub(super) listeners: Vec<OwnedFd>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Settings {
    /// The path of the agent's network namespace.
    pub(super) hub: PathBuf,
    pub(super) name_servers: Vec<Ipv4Addr>,
    pub(super) reach: Reach,
}

/// The settings that decide where connections lead. Connections do not outlive a change of them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reach {
    /// The inode of the agent's network namespace.
    pub(super) hub: u64,
    pub(super) subnet: Ipv4Net,
    pub(super) allowed_private: Vec<Ipv4Net>,
    pub(super) upstream: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Sandboxes {
    /// By address.
    #[prost(btree_map = "fixed32, message", tag = "1")]
    pub(super) all: std::collections::BTreeMap<u32, Sandbox>,
    /// In a response: the refusals that the proxy has not reported yet, by address.
    #[prost(btree_map = "fixed32, message", tag = "2")]
    pub(super) refusals: std::collections::BTreeMap<u32, v1::EgressLog>,
}

impl Sandboxes {
    pub(super) fn one(address: Ipv4Addr, sandbox: Sandbox) -> Self {
        Self { all: [(address.into(), sandbox)].into(), ..Self::default() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Sandbox {
    #[prost(message, optional, tag = "1")]
    pub(super) plan: Option<v1::EgressPlan>,
    #[prost(message, repeated, tag = "2")]
    pub(super) answers: Vec<Answer>,
    #[prost(message, repeated, tag = "3")]
    pub(super) logs: Vec<v1::EgressLog>,
}

/// An address that a sandbox was given for a name.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Answer {
    #[prost(fixed32, tag = "1")]
    pub(super) address: u32,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    /// The time until it expires.
    #[prost(uint32, tag = "3")]
    pub(super) seconds: u32,
}
