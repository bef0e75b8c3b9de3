//! Reads the host's name servers. Everything here blocks.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};

pub(crate) const PORT: u16 = 53;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Lists the upstreams of systemd's loopback resolver.
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Those that the host's programs use. Like the C library, this falls back to loopback.
pub(crate) fn of_host() -> Vec<SocketAddr> {
    let servers = parse(&fs::read_to_string(RESOLV_CONF).unwrap_or_default());
    if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, PORT).into()] } else { servers }
}

/// Those that sandboxes can reach too, if there are any.
pub(crate) fn for_sandboxes() -> Option<Vec<Ipv4Addr>> {
    let known = [RESOLV_CONF, RESOLVED_CONF].into_iter().flat_map(fs::read_to_string);
    known.map(|content| reachable(&content)).find(|servers| !servers.is_empty())
}

fn reachable(resolv_conf: &str) -> Vec<Ipv4Addr> {
    let routable = |server: SocketAddr| match server.ip() {
        IpAddr::V4(address) if !address.is_loopback() && !address.is_unspecified() => Some(address),
        _ => None,
    };
    parse(resolv_conf).into_iter().filter_map(routable).collect()
}

fn parse(resolv_conf: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let address = line.trim().strip_prefix("nameserver")?.split_whitespace().next()?;
        // The C library resolves the interface in `fe80::1%eth0`. It must not look up a name.
        address.split('%').next()?.parse::<IpAddr>().ok()?;
        (address, PORT).to_socket_addrs().ok()?.next()
    };
    resolv_conf.lines().filter_map(server).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_only_name_servers_are_skipped() {
        let conf = "# made by hand\nsearch a.example\nnameserver 127.0.0.53\nnameserver  10.0.0.2\nnameserver ::1\n\
            nameserver 1.1.1.1 # public\nnameserver fe80::1%lo\noptions edns0\n";
        assert_eq!(reachable(conf), [Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(1, 1, 1, 1)]);
        assert_eq!(parse(conf)[4].to_string(), "[fe80::1%1]:53");
        assert!(reachable("nameserver 127.0.0.53\n").is_empty());
    }
}
