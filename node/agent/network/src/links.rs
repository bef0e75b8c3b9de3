//! The bridge and its links. Each function blocks, and acts on the calling thread's network namespace: see
//! [`sandkeeper_agent_base::netns`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use futures::{Stream, TryStreamExt};
use ipnet::Ipv4Net;
use rtnetlink::packet_core::ErrorMessage;
use rtnetlink::packet_route::AddressFamily::Inet;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteScope};
use rtnetlink::{Error, Handle, LinkBridge, LinkBridgePort, LinkUnspec, LinkVeth, RouteMessageBuilder};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

use super::plan;

/// The name of the bridge, which has a dedicated namespace.
const BRIDGE: &str = "bridge";
/// The link from the bridge's namespace to the host's network, for egress.
pub(super) const UPLINK: &str = "uplink";
/// The sandbox's end of its link, with the name that programs expect.
pub(super) const INSIDE: &str = "eth0";
/// The first interface of every namespace.
const LOOPBACK: &str = "lo";
/// The most attempts to read one of the kernel's tables.
const DUMP_ATTEMPTS: usize = 100;

/// Creates the bridge and its address, unless they exist.
pub(super) fn create_bridge(gateway: Ipv4Addr, prefix: u8) -> io::Result<()> {
    with_netlink(async |kernel| {
        up(&kernel, LOOPBACK).await?;
        ignore_existing(kernel.link().add(LinkBridge::new(BRIDGE).up().build()).execute().await)?;
        let bridge = index(BRIDGE)?;
        // By default it takes the lowest MAC address of its ports, which changes when that sandbox is removed.
        let hardware = plan::hardware_address(gateway).to_vec();
        kernel
            .link()
            .change(LinkUnspec::new_with_ifindex(bridge).address(hardware).build())
            .execute()
            .await?;
        ignore_existing(kernel.address().add_ip(bridge, gateway.into(), prefix).execute().await)
    })
}

/// Brings up an interface.
pub(super) fn turn_on(name: &str) -> io::Result<()> {
    with_netlink(async |kernel| up(&kernel, name).await)
}

/// In a sandbox's namespace: creates its link, whose peer appears in `hub` as `outside`. Only the gateway is on-link,
/// so the sandbox resolves no other MAC address: the kernel's neighbour table has about a thousand entries per host.
/// `routes` lead through the gateway. Connections to other networks fail at once.
pub(super) fn connect(
    hub: &File,
    outside: &str,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    routes: &[Ipv4Net],
) -> io::Result<()> {
    with_netlink(async |kernel| {
        // A reused address gets the same MAC address, so the bridge's cached entry stays valid.
        let inside = create_pair(&kernel, INSIDE, Some(address), hub, outside).await?;
        configure(&kernel, inside, address, gateway, routes).await
    })
}

/// In a sandbox's namespace: restores the address and routes of [`connect`].
pub(super) fn restore(address: Ipv4Addr, gateway: Ipv4Addr, routes: &[Ipv4Net]) -> io::Result<()> {
    with_netlink(async |kernel| configure(&kernel, index(INSIDE)?, address, gateway, routes).await)
}

async fn configure(
    kernel: &Handle,
    inside: u32,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    routes: &[Ipv4Net],
) -> Result<(), Error> {
    ignore_existing(kernel.address().add_ip(inside, address.into(), 32).execute().await)?;
    let to = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(inside);
    let near = to.clone().destination_prefix(gateway, 32).scope(RouteScope::Link).build();
    ignore_existing(kernel.route().add(near).execute().await)?;
    for network in routes {
        let route = to.clone().destination_prefix(network.network(), network.prefix_len());
        ignore_existing(kernel.route().add(route.gateway(gateway).build()).execute().await)?;
    }
    Ok(())
}

/// In the bridge's namespace: creates the link to the host's network. Its peer is named `outside`, and will have the
/// address `host_address`.
pub(super) fn create_uplink(network: &File, outside: &str, host_address: Ipv4Addr) -> io::Result<()> {
    with_netlink(async |kernel| {
        let inside = match index(UPLINK) {
            Err(error) if has_errno(&error, nix::Error::ENODEV) => {
                create_pair(&kernel, UPLINK, None, network, outside).await?
            }
            inside => inside?,
        };
        let to = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(inside);
        let near = to.clone().destination_prefix(host_address, 32).scope(RouteScope::Link).build();
        kernel.route().replace(near).execute().await?;
        kernel.route().replace(to.gateway(host_address).build()).execute().await
    })
}

/// In the host's network: configures the uplink's peer and the route to the sandboxes.
pub(super) fn route_back(
    uplink: &str,
    host_address: Ipv4Addr,
    subnet: Ipv4Net,
    gateway: Ipv4Addr,
) -> io::Result<()> {
    with_netlink(async |kernel| {
        up(&kernel, uplink).await?;
        let link = index(uplink)?;
        ignore_existing(kernel.address().add_ip(link, host_address.into(), 32).execute().await)?;
        let to = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(link);
        let back = to.destination_prefix(subnet.network(), subnet.prefix_len()).gateway(gateway).onlink();
        kernel.route().replace(back.build()).execute().await
    })
}

pub(super) struct Route {
    pub destination: Ipv4Net,
    pub interface: String,
}

/// The routes of this thread's network, except those through excluded interfaces.
pub(super) fn routes_except(is_excluded: impl Fn(&str) -> bool) -> io::Result<Vec<Route>> {
    with_netlink(async |kernel| {
        // A route has only the index of its interface.
        let mut names = BTreeMap::new();
        for link in whole_dump(|| kernel.link().dump().execute()).await? {
            let name = link.attributes.into_iter().find_map(|attribute| match attribute {
                LinkAttribute::IfName(name) => Some(name),
                _ => None,
            });
            names.insert(link.header.index, name.unwrap_or_default());
        }
        let mut found = Vec::new();
        for route in whole_dump(|| kernel.route().dump().match_family(Inet).execute()).await? {
            let mut destination = Ipv4Addr::UNSPECIFIED;
            let mut interface = "";
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = *address,
                    RouteAttribute::Oif(link) => interface = names.get(link).map_or("", String::as_str),
                    _ => {}
                }
            }
            if !is_excluded(interface)
                && let Ok(network) = Ipv4Net::new(destination, route.header.destination_prefix_length)
            {
                found.push(Route { destination: network, interface: interface.to_owned() });
            }
        }
        Ok(found)
    })
}

/// In the bridge's namespace: attaches a link as an isolated port, which reaches the bridge but no other port.
/// `ip link` shows `alias` next to it.
pub(super) fn plug_in(name: &str, alias: &str) -> io::Result<()> {
    with_netlink(async |kernel| {
        let bridge = index(BRIDGE)?;
        let port = index(name)?;
        let plugged = LinkUnspec::new_with_ifindex(port).alias(alias).controller(bridge).build();
        kernel.link().change(plugged).execute().await?;
        kernel.link().set_port(LinkBridgePort::new(port).isolated(true).build()).execute().await?;
        kernel.link().change(LinkUnspec::new_with_ifindex(port).up().build()).execute().await
    })
}

/// Removes both ends of a link in this thread's network. Returns whether it existed.
pub(super) fn remove(name: &str) -> io::Result<bool> {
    with_netlink(async |kernel| {
        match kernel.link().del(LinkUnspec::new_with_name(name).build()).execute().await {
            Err(error) if has_errno(&error, nix::Error::ENODEV) => Ok(false),
            removed => removed.map(|()| true),
        }
    })
}

/// Whether this thread's network has the interface.
pub(super) fn exists(name: &str) -> bool {
    index(name).is_ok()
}

/// The IPv4 addresses of this thread's network.
pub(super) fn addresses() -> io::Result<Vec<Ipv4Addr>> {
    let all = with_netlink(async |kernel| whole_dump(|| kernel.address().dump().execute()).await)?;
    let local = |attribute| match attribute {
        AddressAttribute::Local(IpAddr::V4(address)) => Some(address),
        _ => None,
    };
    Ok(all.into_iter().flat_map(|address| address.attributes).filter_map(local).collect())
}

/// The names of the interfaces in this thread's network.
pub(super) fn names() -> io::Result<Vec<String>> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev")?;
    Ok(table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect())
}

/// Runs `work` with a netlink connection, on a runtime local to this thread.
fn with_netlink<T>(work: impl AsyncFnOnce(Handle) -> Result<T, Error>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        // It ends with the runtime.
        tokio::spawn(connection);
        work(handle).await.map_err(|error| match error {
            Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other.to_string()),
        })
    })
}

/// Reads a table of the kernel, and starts again if it changes meanwhile, as when Docker starts a container.
async fn whole_dump<T, S>(dump: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for _ in 1..DUMP_ATTEMPTS {
        match dump().try_collect().await {
            Err(Error::IncompleteDump) => {}
            result => return result,
        }
    }
    dump().try_collect().await
}

/// Creates a veth pair between this thread's network and another. Returns the index of the local end, which is up.
/// Its MAC address is derived from `address`, or else random.
async fn create_pair(
    kernel: &Handle,
    here: &str,
    address: Option<Ipv4Addr>,
    other: &File,
    there: &str,
) -> Result<u32, Error> {
    // The kernel would create queues for every CPU, and then remove all but one.
    let queues = || [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];
    let mut other_end = LinkUnspec::new_with_name(there).setns_by_fd(other.as_raw_fd()).build();
    other_end.attributes.extend(queues());
    let mut link = LinkVeth::new(here, there)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(other_end)]))
        .up()
        .build();
    link.attributes.extend(queues());
    link.attributes
        .extend(address.map(|address| LinkAttribute::Address(plan::hardware_address(address).to_vec())));
    kernel.link().add(link).execute().await?;
    index(here)
}

async fn up(kernel: &Handle, name: &str) -> Result<(), Error> {
    kernel.link().change(LinkUnspec::new_with_ifindex(index(name)?).up().build()).execute().await
}

/// This uses an ioctl, because netlink responds with all of a link's attributes, which take long to parse.
fn index(name: &str) -> Result<u32, Error> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
    socket.and_then(|socket| netdevice::name_to_index(socket, name)).map_err(|errno| {
        let mut message = ErrorMessage::default();
        message.code = -errno.raw_os_error();
        Error::NetlinkError(message)
    })
}

fn ignore_existing(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if has_errno(&error, nix::Error::EEXIST) => Ok(()),
        result => result,
    }
}

fn has_errno(error: &Error, errno: nix::Error) -> bool {
    matches!(error, Error::NetlinkError(message) if message.code == -(errno as i32))
}
