//! Filters what one sandbox sends, at its port of the bridge.
//!
//! The filter is in the agent's network namespace, which outlives the agent and which the host's firewall does not
//! touch. It identifies the sandbox by its link, so a forged address does not evade it. Packets that pass are still
//! subject to the agent's own policy ([`super::nat`]). Everything here blocks, and works in the calling thread's network.

use std::io;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use nix::sched::{CloneFlags, unshare};

use super::nat::{list, nft};
use super::plan;

/// The networks that a sandbox with these egress rules may send to. Sandboxes have no IPv6.
pub(super) fn destinations(egress: Option<&[IpNet]>) -> Vec<Ipv4Net> {
    let Some(allowed) = egress else { return vec![Ipv4Net::default()] };
    let ipv4 = allowed.iter().filter_map(|network| match network {
        IpNet::V4(network) => Some(*network),
        IpNet::V6(_) => None,
    });
    Ipv4Net::aggregate(&ipv4.collect())
}

/// Lets the sandbox at `address` send only from its own addresses, and only to `destinations` and the gateway.
/// Connections to published ports come from the gateway, on which nothing listens.
pub(super) fn install(address: Ipv4Addr, gateway: Ipv4Addr, destinations: &[Ipv4Net]) -> io::Result<()> {
    nft(&script(&plan::link_name(address), address, gateway, destinations))
}

/// Removes the filter of the sandbox at `address`, if it has one.
pub(super) fn remove(address: Ipv4Addr) -> io::Result<()> {
    nft(&removal(&plan::link_name(address)))
}

/// Checks that this host can filter ports. Moves the calling thread into a new network namespace.
pub(super) fn probe() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    nft(&script("lo", Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST, &[]))
}

/// A missing table cannot be deleted, so it is created first.
fn removal(link: &str) -> String {
    format!("table netdev {link}\ndelete table netdev {link}\n")
}

fn script(link: &str, address: Ipv4Addr, gateway: Ipv4Addr, destinations: &[Ipv4Net]) -> String {
    let hardware = plan::hardware_address(address).map(|byte| format!("{byte:02x}")).join(":");
    let allowed = list(&Ipv4Net::aggregate(&[destinations, &[Ipv4Net::from(gateway)]].concat()));
    format!(
        "{}table netdev {link} {{
            chain from_sandbox {{
                type filter hook ingress device \"{link}\" priority filter; policy drop;
                ether saddr != {hardware} drop
                arp saddr ether {hardware} arp saddr ip {address} accept
                ip saddr {address} ip daddr {{ {allowed} }} accept
            }}
        }}\n",
        removal(link)
    )
}
