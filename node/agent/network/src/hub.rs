//! The agent's own network namespace. It has the sandboxes' bridge and, with egress, a link to the host's network.
//! Everything here blocks, and runs on a dedicated thread.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use ipnet::Ipv4Net;
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::userns::{IdMap, is_rootless};

use super::dns::relay::DnsRelay;
use super::host_forwarding::HostForwarding;
use super::links::Route;
use super::nat::Nat;
use super::port_filter::Filter;
use super::{links, pasta, plan, port_filter};

/// The desired configuration of the hub.
#[derive(Clone, Debug)]
pub(super) struct Hub {
    /// The path of its namespace.
    pub path: PathBuf,
    /// The sandboxes' subnet. The bridge has the first address.
    pub subnet: Ipv4Net,
    /// The link to the host's network. It exists only with egress.
    pub uplink: String,
    /// `None`: sandboxes have no egress.
    pub nat: Option<Nat>,
    pub host_forwarding: HostForwarding,
    pub dns_relay: DnsRelay,
}

impl Hub {
    /// Creates whatever is missing. A killed agent may have created a part, which sandboxes may be using.
    pub(super) fn create(&self) -> io::Result<()> {
        // Without root, a thread cannot return to the host's network, where pasta and the relay must start.
        let configured = std::thread::scope(|scope| scope.spawn(|| self.configure()).join());
        configured.map_err(|_| io::Error::other("the network thread panicked"))??;
        self.relay_dns()?;
        if is_rootless() && self.nat.is_some() { pasta::start(&self.path) } else { Ok(()) }
    }

    /// Runs the DNS relay exactly if the bridge's address is the sandboxes' name server.
    pub(super) fn relay_dns(&self) -> io::Result<()> {
        let gateway = plan::gateway(self.subnet);
        if self.nat.as_ref().is_some_and(|nat| nat.dns.contains(&gateway)) {
            self.dns_relay.start(&self.path, gateway)
        } else {
            self.dns_relay.stop()
        }
    }

    /// Whether the web traffic of a sandbox goes through a company's proxy, whatever its rules are.
    pub(super) fn proxies_web(&self, is_build: bool) -> bool {
        self.nat.as_ref().is_some_and(|nat| nat.proxy.is_some() && (nat.proxy_all || is_build))
    }

    fn configure(&self) -> io::Result<()> {
        let host_addresses = is_rootless().then(links::addresses).transpose()?;
        let host_network = File::open("/proc/thread-self/ns/net")?;
        if netns::exists(&self.path)? {
            netns::enter(&self.path)?;
        } else {
            pasta::stop(&self.path)?;
            netns::remove(&self.path)?;
            netns::create(&self.path)?;
        }
        without_ipv6()?;
        // Older agents gave the bridge a random MAC address. Announce the new one to their sandboxes.
        ignore_missing(set("/proc/sys/net/ipv4/conf/bridge/arp_notify", "1"))?;
        let gateway = plan::gateway(self.subnet);
        links::create_bridge(gateway, self.subnet.prefix_len())?;
        let Some(nat) = &self.nat else {
            forward(false)?;
            // An earlier agent may have allowed egress.
            return self.remove_uplink(&host_network);
        };
        nat.restrict_sandboxes()?;
        // Each refusal must reach its sandbox, however many there are.
        set("/proc/sys/net/ipv4/icmp_ratemask", "0")?;
        // A source route would carry a packet past the filter on its destination.
        set("/proc/sys/net/ipv4/conf/all/accept_source_route", "0")?;
        if let Some(host_addresses) = host_addresses {
            nat.translate_for_pasta(&host_addresses)?;
            return forward(true);
        }
        forward(true)?;
        let outside = plan::host_address(self.subnet);
        links::create_uplink(&host_network, &self.uplink, outside)?;
        netns::enter_open(&host_network)?;
        links::route_back(&self.uplink, outside, self.subnet, gateway)?;
        nat.translate(&self.uplink, self.subnet)?;
        self.host_forwarding.enable()
    }

    /// Whether its configuration in the host's network is intact.
    pub(super) fn is_intact(&self) -> io::Result<bool> {
        Ok(self.nat.is_none() || (Nat::is_installed(&self.uplink)? && self.host_forwarding.is_intact()?))
    }

    /// The networks that sandboxes have routes to. Rules do not affect them, because a guest's routes cannot be changed.
    pub(super) fn routes(&self) -> Vec<Ipv4Net> {
        self.nat.iter().map(|_| Ipv4Net::default()).collect()
    }

    /// From inside the agent's network: installs or replaces the filter of the sandbox at `address`.
    pub(super) fn filter(&self, address: Ipv4Addr, filter: &Filter) -> io::Result<()> {
        port_filter::install(address, plan::gateway(self.subnet), self.nat.as_ref(), filter)
    }

    /// Links the namespace `own` to the bridge, with a filter if there is one. `alias` names the link for operators.
    pub(super) fn plug_in(
        &self,
        own: &File,
        address: Ipv4Addr,
        filter: Option<&Filter>,
        alias: &str,
    ) -> io::Result<()> {
        let bridge = File::open(&self.path)?;
        let outside = plan::link_name(address);
        let gateway = plan::gateway(self.subnet);
        let routes = &self.routes();
        let connect = || {
            netns::enter_open(own).and_then(|()| links::connect(&bridge, &outside, address, gateway, routes))
        };
        match connect() {
            // The kernel has not yet removed the link of the address's previous holder.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                netns::enter_open(&bridge)?;
                links::remove(&outside)?;
                connect()?;
            }
            connected => connected?,
        }
        netns::enter_open(&bridge)?;
        // The link is down until it is plugged in.
        if let Some(filter) = filter {
            self.filter(address, filter)?;
        }
        links::plug_in(&outside, alias)
    }

    /// Removes the hub, which no sandbox may be using. A missing hub is not an error.
    pub(super) fn remove(&self) -> io::Result<()> {
        pasta::stop(&self.path)?;
        self.dns_relay.stop()?;
        if !netns::exists(&self.path)? {
            return netns::remove(&self.path);
        }
        let host_network = File::open("/proc/thread-self/ns/net")?;
        netns::enter(&self.path)?;
        self.remove_uplink(&host_network)?;
        netns::remove(&self.path)
    }

    /// From inside the agent's network: removes the uplink if there is one, and what the host's network has for it.
    fn remove_uplink(&self, host_network: &File) -> io::Result<()> {
        if is_rootless() {
            return pasta::stop(&self.path);
        }
        if !links::remove(links::UPLINK)? {
            return Ok(());
        }
        netns::enter_open(host_network)?;
        Nat::remove(&self.uplink)?;
        self.host_forwarding.disable()
    }
}

/// Applies the settings of a sandbox to this thread's network.
pub(super) fn configure_sandbox(ids: IdMap) -> io::Result<()> {
    without_ipv6()?;
    open_low_ports()?;
    allow_ping(ids)?;
    sandkeeper_ioctls::enable_loopback()
}

/// Sets IP forwarding in this thread's network. A new namespace inherits the host's setting.
fn forward(on: bool) -> io::Result<()> {
    set("/proc/sys/net/ipv4/ip_forward", if on { "1" } else { "0" })
}

/// Disables IPv6 on new interfaces in this thread's network. With it, sandboxes could reach link neighbours regardless
/// of their assigned addresses.
pub(super) fn without_ipv6() -> io::Result<()> {
    ignore_missing(set("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1"))
}

/// Lets any user listen on any port in this thread's network, which is the sandbox's own. Images bind port 80 as
/// unprivileged users.
pub(super) fn open_low_ports() -> io::Result<()> {
    ignore_missing(set("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"))
}

/// Lets every user of this thread's network open ICMP sockets, with which `ping` needs no capability.
pub(super) fn allow_ping(ids: IdMap) -> io::Result<()> {
    // A user namespace shows the range only if it maps both ends.
    let last = match ids {
        IdMap::Identity | IdMap::Shifted => i32::MAX.unsigned_abs(),
        IdMap::Rootless(count) => count - 1,
    };
    ignore_missing(set("/proc/sys/net/ipv4/ping_group_range", &format!("{}\t{last}", ids.host(0))))
}

/// Ignores a missing setting: the kernel may lack IPv6, or the bridge may not exist yet.
fn ignore_missing(set: io::Result<()>) -> io::Result<()> {
    match set {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        set => set,
    }
}

fn set(path: &str, wanted: &str) -> io::Result<()> {
    let written =
        File::options().write(true).open(path).and_then(|mut file| file.write_all(wanted.as_bytes()));
    // In a container, the settings may be read-only.
    written.or_else(|error| if fs::read_to_string(path)?.trim() == wanted { Ok(()) } else { Err(error) })
}

/// The subnets that are suggested after a collision.
const OTHER_SUBNETS: [&str; 3] = ["10.200.0.0/22", "172.30.0.0/22", "192.168.220.0/22"];

/// A message for users if the subnet overlaps a route of the host, which rules it out for egress.
pub(super) fn collision(subnet: Ipv4Net, is_own: impl Fn(&str) -> bool) -> io::Result<Option<String>> {
    let routes = links::routes_except(is_own)?;
    let taken = |subnet: Ipv4Net| {
        routes.iter().find(move |Route { destination: route, .. }| {
            // Wider routes act as default routes. VPNs install two halves of one.
            let is_near = route.prefix_len() >= 8 && route.contains(&subnet.network());
            is_near || subnet.contains(&route.network())
        })
    };
    let free =
        OTHER_SUBNETS.iter().filter_map(|other| other.parse().ok()).find(|other| taken(*other).is_none());
    let instead = free.map_or_else(String::new, |free| format!(", such as {free}"));
    Ok(taken(subnet).map(|Route { destination: route, interface }| {
        format!(
            "sandbox subnet {subnet} overlaps with the host's route {route} on {interface}; choose \
             another with --network-subnet{instead}"
        )
    }))
}
