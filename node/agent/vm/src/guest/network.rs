//! Configures the guest's interfaces.

use std::net::Ipv4Addr;
use std::{fs, io};

use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Error, Handle, LinkUnspec, RouteMessageBuilder};

use crate::context::Context;
use crate::protocol::Network;

const LOOPBACK: u32 = 1;
/// As in containers, every user may ping, and listen on any port.
const SETTINGS: [(&str, &str); 2] =
    [("ping_group_range", "0 2147483647"), ("ip_unprivileged_port_start", "0")];

/// Applies the settings that a restore does not change.
pub(super) fn prepare() -> io::Result<()> {
    let set = |(name, value): &(&str, &str)| {
        fs::write(format!("/proc/sys/net/ipv4/{name}"), value).cannot(format_args!("set {name}"))
    };
    SETTINGS.iter().try_for_each(set)
}

/// Brings up the loopback interface, and replaces the configuration of `eth0`.
pub(super) async fn configure(network: Option<&Network>) -> io::Result<()> {
    let (connection, kernel, _) = rtnetlink::new_connection()?;
    let work = async {
        let up = kernel.link().set(LinkUnspec::new_with_ifindex(LOOPBACK).up().build()).execute().await;
        up.map_err(io::Error::other)?;
        let Some(network) = network else { return Ok(()) };
        let index = fs::read_to_string("/sys/class/net/eth0/ifindex").cannot("find eth0")?;
        let index = index.trim().parse().map_err(io::Error::other)?;
        replace(&kernel, index, network).await.map_err(io::Error::other)
    };
    tokio::select! {
        ended = connection => {
            ended.map_err(io::Error::other)?;
            Err(io::ErrorKind::ConnectionAborted.into())
        }
        result = work => result,
    }
}

async fn replace(kernel: &Handle, index: u32, network: &Network) -> Result<(), Error> {
    let link = || LinkUnspec::new_with_ifindex(index);
    // This drops the routes, and what the kernel knows of the old gateway.
    kernel.link().set(link().down().build()).execute().await?;
    let old: Vec<_> = kernel.address().dump().match_ifindex(index).execute().try_collect().await?;
    for address in old.into_iter().filter(|address| address.header.family == AddressFamily::Inet) {
        // Deleting a primary address also deletes its secondary ones.
        let _ = kernel.address().del(address).execute().await;
    }
    kernel.link().set(link().address(network.mac.to_vec()).up().build()).execute().await?;
    kernel.address().add_ip(index, network.address.into(), 32).execute().await?;
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(index);
    let gateway = route.clone().destination_prefix(network.gateway, 32).scope(RouteScope::Link);
    kernel.route().add(gateway.build()).execute().await?;
    for to in network.routes.iter().filter(|to| **to != network.gateway.into()) {
        let route = route.clone().destination_prefix(to.network(), to.prefix_len()).gateway(network.gateway);
        kernel.route().replace(route.build()).execute().await?;
    }
    Ok(())
}
