//! Checks that the host supports egress, before any sandbox needs it. Everything here blocks.

use std::io;
use std::path::Path;

use ipnet::Ipv4Net;
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_agent_base::{files, netns};
use sandkeeper_system::programs;

use super::dns::name_servers;
use super::nat::{self, Nat};
use super::{hub, pasta, plan};
use crate::config::NetworkConfig;

/// Checks whether an agent of this user could give its sandboxes egress. The error says what to do. Blocks.
pub fn check_egress(config: &NetworkConfig) -> io::Result<()> {
    if nix::unistd::geteuid().is_root() {
        nat::check()?;
        return check_subnet(config.subnet, plan::is_uplink);
    }
    pasta::check()?;
    programs::find("nft").map(drop).ok_or_else(|| io::Error::other("nft is not installed; install nftables"))
}

/// Checks the host, and writes the sandboxes' resolv.conf. May move the calling thread into another network.
pub(super) fn nat(resolv_conf: &Path, uplink: &str, config: NetworkConfig) -> io::Result<Nat> {
    let NetworkConfig { subnet, mut dns, allow, proxy, proxy_all, open_firewall, .. } = config;
    if is_rootless() {
        pasta::check()?;
        // The host's packet filter is closed to this agent.
        netns::create_unnamed()?;
    }
    nat::check()?;
    check_subnet(subnet, |name| name == uplink)?;
    if dns.is_empty() {
        // The DNS relay listens on the gateway.
        dns = name_servers::for_sandboxes().unwrap_or_else(|| vec![plan::gateway(subnet)]);
    }
    let lines: Vec<_> = dns.iter().map(|server| format!("nameserver {server}\n")).collect();
    files::write_for_all(resolv_conf, lines.concat()).map_err(io::Error::other)?;
    Ok(Nat { dns, allow, proxy, proxy_all, opens_firewall: open_firewall && !is_rootless() })
}

fn check_subnet(subnet: Ipv4Net, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    hub::collision(subnet, is_own)?.map_or(Ok(()), |why| Err(io::Error::new(io::ErrorKind::AddrInUse, why)))
}

/// A small subnet for a short while. It overlaps neither a route of the host nor `reserved`, which an agent may use.
pub fn spare_subnet(reserved: Ipv4Net) -> io::Result<Ipv4Net> {
    // Concurrent callers are unlikely to choose the same one.
    let block = rand::random::<u8>() & !7;
    for [first, second, third] in [[10, 212, 255], [172, 29, 255], [192, 168, 219], [203, 0, 113]] {
        let subnet = Ipv4Net::new_assert([first, second, third, block].into(), 29);
        if !reserved.contains(&subnet) && hub::collision(subnet, |_| false)?.is_none() {
            return Ok(subnet);
        }
    }
    Err(io::Error::other("the host's routes leave no subnet for a test"))
}
