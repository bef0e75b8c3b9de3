//! The settings of an agent's networks.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// The default subnet for sandboxes. It has 1,020 addresses, and a Linux bridge takes 1,023.
pub const DEFAULT_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 213, 0, 0), 22);

/// How sandboxes with a network of their own are connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The subnet for their addresses. It is private to the agent's network, unless `nat` is set. Then it must not
    /// overlap the host's routes.
    pub subnet: Ipv4Net,
    /// Whether they have egress through the host's address. Requires `nft`.
    pub nat: bool,
    /// With `nat`: their name servers. Empty: the host's.
    pub dns: Vec<Ipv4Addr>,
    /// With `nat`: the private networks that they may reach. Others are blocked, as is this host.
    pub allow: Vec<Ipv4Net>,
    /// With `nat`: an HTTP proxy for the web traffic of builds, and for all TCP under egress rules with names or headers.
    pub proxy: Option<sandkeeper_egress::UpstreamProxy>,
    /// With `proxy`: whether the web traffic of all other sandboxes uses it too.
    pub proxy_all: bool,
    /// The host address of published ports. `None`: all addresses.
    pub publish_address: Option<std::net::IpAddr>,
    /// With `nat`: whether the agent adds rules for their packets to a firewall that would drop them.
    pub open_firewall: bool,
    /// Certificate authorities, in PEM, that builds and sandboxes with an image trust besides their own.
    pub authorities: Option<String>,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            subnet: DEFAULT_SUBNET,
            nat: false,
            dns: Vec::new(),
            allow: Vec::new(),
            proxy: None,
            proxy_all: false,
            publish_address: None,
            open_firewall: false,
            authorities: None,
        }
    }
}
