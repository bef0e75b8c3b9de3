//! Connects a virtual machine to its sandbox's network namespace.
//!
//! ```text
//! guest ── tap0 ◄── redirect ──► eth0 ── filtered, isolated port of the bridge
//! ```
//! The guest takes over the addresses of `eth0`, so the rest of the network treats it like any sandbox. It can send any
//! frame, so only untagged IPv4 and ARP are redirected, and [`crate::port_filter`] always checks their addresses.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};

use crate::error::SetupError;
use crate::links::{self, INSIDE};
use crate::nat::nft;
use crate::{Networks, plan};

/// The name of the tap device in a sandbox's network namespace.
pub const TAP: &str = "tap0";

/// The configuration of a guest's interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestNetwork {
    pub mac: [u8; 6],
    /// Its address, with a prefix length of 32.
    pub address: Ipv4Addr,
    /// Its only neighbour, which needs a route on the link.
    pub gateway: Ipv4Addr,
    /// The networks behind the gateway. Empty without egress.
    pub routes: Vec<Ipv4Net>,
    pub name_servers: Vec<Ipv4Addr>,
}

impl Networks {
    /// Prepares for sandboxes that are virtual machines: every port of the bridge gets a filter.
    pub fn for_virtual_machines(self) -> Self {
        Self { has_guests: true, ..self }
    }

    /// Checks that this host can filter the traffic of virtual machines.
    pub fn check_virtual_machines(&self) -> Result<(), SetupError> {
        if self.can_filter {
            return Ok(());
        }
        Err(SetupError::new(
            "virtual machines need nftables to filter their traffic; install it (Debian: apt-get install \
             nftables), and check that the kernel has CONFIG_NF_TABLES_NETDEV",
        ))
    }

    /// Adds the device [`TAP`] of the user `owner` to a connected sandbox's namespace, with which it is removed.
    /// `None`: the sandbox has no network.
    pub async fn add_tap(&self, spec: &SandboxSpec, owner: u32) -> Result<Option<GuestNetwork>, SetupError> {
        if spec.network != NetworkMode::Bridge {
            return Ok(None);
        }
        let address = self.addresses().get(&spec.sandbox_id).filter(|_| self.planned(spec).is_filtered);
        let address = address.ok_or_else(|| {
            SetupError::new("cannot connect the virtual machine: it has no filtered network")
        })?;
        let own = netns::path(&self.names.of_sandbox(&spec.sandbox_id));
        let added = self.change_networks("cannot create the virtual machine's tap device", move || {
            netns::enter(&own)?;
            sandkeeper_ioctls::create_tap(TAP, owner)?;
            nft(&redirect())?;
            links::turn_on(TAP)
        });
        added.await.map_err(SetupError::with_source)?;
        let egress = self.hub.nat.as_ref();
        Ok(Some(GuestNetwork {
            mac: plan::hardware_address(address),
            address,
            gateway: plan::gateway(self.hub.subnet),
            routes: self.hub.routes(),
            name_servers: egress.map_or_default(|nat| nat.dns.clone()),
        }))
    }
}

/// No frame reaches the namespace's own network stack. The raw match reads the outer type of a frame with a VLAN tag.
fn redirect() -> String {
    format!(
        "table netdev guest {{
            chain from_guest {{
                type filter hook ingress device \"{TAP}\" priority filter; policy drop;
                @ll,96,16 {{ 0x0800, 0x0806 }} fwd to \"{INSIDE}\"
            }}
            chain to_guest {{
                type filter hook ingress device \"{INSIDE}\" priority filter; policy drop;
                fwd to \"{TAP}\"
            }}
        }}\n"
    )
}
