//! The bridge and the links to it. Each function speaks with the kernel about the network namespace that the calling
//! thread is in, and blocks: see [`crate::netns`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

use futures::TryStreamExt;
use ipnet::Ipv4Net;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteScope};
use rtnetlink::{Error, Handle, LinkBridge, LinkBridgePort, LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::plan;

/// The bridge, in the namespace that has nothing else.
const BRIDGE: &str = "bridge";
/// The bridge's way to the machine's network, where sandboxes have egress.
pub(super) const UPLINK: &str = "uplink";
/// A sandbox's end of its link: what its programs expect.
pub(super) const INSIDE: &str = "eth0";
/// The first interface of every namespace.
const LOOPBACK: &str = "lo";

/// Makes the bridge with its address, or what of it is not there.
pub(super) fn make_bridge(gateway: Ipv4Addr, prefix: u8) -> io::Result<()> {
    talk(async |kernel| {
        up(&kernel, LOOPBACK).await?;
        unless_there(kernel.link().add(LinkBridge::new(BRIDGE).up().build()).execute().await)?;
        let bridge = index(&kernel, BRIDGE).await?;
        // Else it has the lowest of its ports', and with that sandbox goes the address that all others send to.
        set_hardware(&kernel, bridge, gateway).await?;
        unless_there(kernel.address().add(bridge, gateway.into(), prefix).execute().await)
    })
}

/// Turns on the loopback interface, which is all that an unconnected sandbox has.
pub(super) fn begin() -> io::Result<()> {
    turn_on(LOOPBACK)
}

/// Turns on an interface.
pub(super) fn turn_on(name: &str) -> io::Result<()> {
    talk(async |kernel| up(&kernel, name).await)
}

/// From inside of a sandbox's namespace: makes its link, whose other end appears in `hub` as `outside`. By it the sandbox reaches
/// the gateway alone, and asks for nobody else's hardware address: the kernel remembers a thousand of these for the whole machine.
/// `routes` lead through the gateway. Connections to other networks fail at once.
pub(super) fn connect(
    hub: &File,
    outside: &str,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    routes: &[Ipv4Net],
) -> io::Result<()> {
    talk(async |kernel| {
        let inside = make_pair(&kernel, INSIDE, hub, outside).await?;
        // Whoever gets this address after another one is found by what the bridge remembers of that one.
        set_hardware(&kernel, inside, address).await?;
        kernel.address().add(inside, address.into(), 32).execute().await?;
        let to = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(inside);
        let near = to.clone().destination_prefix(gateway, 32).scope(RouteScope::Link).build();
        kernel.route().add(near).execute().await?;
        for network in routes {
            let route = to.clone().destination_prefix(network.network(), network.prefix_len());
            unless_there(kernel.route().add(route.gateway(gateway).build()).execute().await)?;
        }
        Ok(())
    })
}

/// From inside of the bridge's namespace: makes the link to the machine's network, where its other end is called `outside`
/// and is to have the address `machine`.
pub(super) fn make_uplink(network: &File, outside: &str, machine: Ipv4Addr) -> io::Result<()> {
    talk(async |kernel| {
        let inside = match index(&kernel, UPLINK).await {
            Err(error) if is(&error, nix::Error::ENODEV) => {
                make_pair(&kernel, UPLINK, network, outside).await?
            }
            inside => inside?,
        };
        let to = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(inside);
        let near = to.clone().destination_prefix(machine, 32).scope(RouteScope::Link).build();
        kernel.route().add(near).replace().execute().await?;
        kernel.route().add(to.gateway(machine).build()).replace().execute().await
    })
}

/// From inside of the machine's network: the other end of the uplink, and the way to the sandboxes.
pub(super) fn route_back(
    uplink: &str,
    machine: Ipv4Addr,
    subnet: Ipv4Net,
    gateway: Ipv4Addr,
) -> io::Result<()> {
    talk(async |kernel| {
        up(&kernel, uplink).await?;
        let link = index(&kernel, uplink).await?;
        unless_there(kernel.address().add(link, machine.into(), 32).execute().await)?;
        let to = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(link);
        let back = to.destination_prefix(subnet.network(), subnet.prefix_len()).gateway(gateway).onlink();
        kernel.route().add(back.build()).replace().execute().await
    })
}

/// The routes of this thread's network, each with the name of its interface, but for those by `interface`.
pub(super) fn routes_except(interface: &str) -> io::Result<Vec<(Ipv4Net, String)>> {
    talk(async |kernel| {
        let mut names = BTreeMap::new();
        let mut links = Box::pin(kernel.link().get().execute());
        while let Some(link) = links.try_next().await? {
            let name = link.attributes.into_iter().find_map(|attribute| match attribute {
                LinkAttribute::IfName(name) => Some(name),
                _ => None,
            });
            names.insert(link.header.index, name.unwrap_or_default());
        }
        let mut found = Vec::new();
        let all = RouteMessageBuilder::<Ipv4Addr>::new().build();
        let mut routes = Box::pin(kernel.route().get(all).execute());
        while let Some(route) = routes.try_next().await? {
            let (mut destination, mut by) = (Ipv4Addr::UNSPECIFIED, "");
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = *address,
                    RouteAttribute::Oif(link) => by = names.get(link).map_or("", String::as_str),
                    _ => {}
                }
            }
            if by != interface
                && let Ok(network) = Ipv4Net::new(destination, route.header.destination_prefix_length)
            {
                found.push((network, by.to_owned()));
            }
        }
        Ok(found)
    })
}

/// From inside of the bridge's namespace: puts the end of a link onto the bridge, isolated: it reaches the bridge and none
/// of the other ends. `alias` is what `ip link` shows beside it.
pub(super) fn plug_in(name: &str, alias: &str) -> io::Result<()> {
    talk(async |kernel| {
        let (bridge, port) = (index(&kernel, BRIDGE).await?, index(&kernel, name).await?);
        let plugged = LinkUnspec::new_with_index(port).alias(alias).controller(bridge).build();
        kernel.link().change(plugged).execute().await?;
        kernel.link().set_port(LinkBridgePort::new(port).isolated(true).build()).execute().await?;
        kernel.link().change(LinkUnspec::new_with_index(port).up().build()).execute().await
    })
}

/// Removes a link of this thread's network, both its ends. Says whether there was one.
pub(super) fn remove(name: &str) -> io::Result<bool> {
    talk(async |kernel| match index(&kernel, name).await {
        Ok(link) => kernel.link().del(link).execute().await.map(|()| true),
        Err(error) if is(&error, nix::Error::ENODEV) => Ok(false),
        Err(error) => Err(error),
    })
}

/// A connection to the kernel, on a small runtime of this thread's own.
fn talk<T>(work: impl AsyncFnOnce(Handle) -> Result<T, Error>) -> io::Result<T> {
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

/// Makes a link between this thread's network and another one; gives the index of the end that is here, which is up.
async fn make_pair(kernel: &Handle, here: &str, other: &File, there: &str) -> Result<u32, Error> {
    let other_end = LinkUnspec::new_with_name(there).setns_by_fd(other.as_raw_fd()).build();
    let link = LinkVeth::new(here, there).set_info_data(InfoData::Veth(InfoVeth::Peer(other_end)));
    kernel.link().add(link.up().build()).execute().await?;
    index(kernel, here).await
}

/// Gives an interface the hardware address that belongs to an address.
async fn set_hardware(kernel: &Handle, link: u32, address: Ipv4Addr) -> Result<(), Error> {
    let hardware = plan::hardware_address(address).to_vec();
    kernel.link().change(LinkUnspec::new_with_index(link).address(hardware).build()).execute().await
}

async fn up(kernel: &Handle, name: &str) -> Result<(), Error> {
    let link = index(kernel, name).await?;
    kernel.link().change(LinkUnspec::new_with_index(link).up().build()).execute().await
}

async fn index(kernel: &Handle, name: &str) -> Result<u32, Error> {
    let found = kernel.link().get().match_name(name).execute().try_next().await?;
    found.map(|link| link.header.index).ok_or(Error::RequestFailed)
}

fn unless_there(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if is(&error, nix::Error::EEXIST) => Ok(()),
        result => result,
    }
}

fn is(error: &Error, errno: nix::Error) -> bool {
    matches!(error, Error::NetlinkError(message) if message.raw_code() == -(errno as i32))
}
