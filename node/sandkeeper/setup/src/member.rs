//! The addresses of a control node, as setup records them.

use sandkeeper_client::v1;
use sandkeeper_transport::address::join_host_port;
use serde::{Deserialize, Serialize};

use crate::layout::{API_PORT, PEER_PORT};

/// A member of the cluster. It is stored as a list of both addresses.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(from = "[String; 2]", into = "[String; 2]")]
pub struct Member {
    pub api: String,
    pub peer: String,
}

impl Member {
    /// The control node that setup installs at `host`.
    pub fn at_host(host: &str) -> Self {
        Self { api: join_host_port(host, API_PORT), peer: join_host_port(host, PEER_PORT) }
    }
}

impl From<&v1::Member> for Member {
    fn from(member: &v1::Member) -> Self {
        Self { api: member.api_address.clone(), peer: member.peer_address.clone() }
    }
}

impl From<[String; 2]> for Member {
    fn from([api, peer]: [String; 2]) -> Self {
        Self { api, peer }
    }
}

impl From<Member> for [String; 2] {
    fn from(member: Member) -> Self {
        [member.api, member.peer]
    }
}
