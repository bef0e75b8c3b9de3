//! Source NAT for the egress of sandboxes. The `nft` program writes the packet filter rules, because the crates that
//! could are under the GPL or bind a C library.

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use ipnet::Ipv4Net;
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_egress::{PRIVATE_NETWORKS, UpstreamProxy};
use sandkeeper_system::programs;

use super::firewall::{Blockage, Firewall};

/// What sandboxes with egress may reach: the internet, and only these private addresses.
#[derive(Clone, Debug)]
pub(super) struct Nat {
    /// Their name servers.
    pub dns: Vec<Ipv4Addr>,
    /// Other networks.
    pub allow: Vec<Ipv4Net>,
    /// The HTTP proxy that the agent's own proxy connects through.
    pub proxy: Option<UpstreamProxy>,
    /// Whether it carries the web traffic of every sandbox, and not only that of builds.
    pub proxy_all: bool,
    /// Whether other firewalls of the host are opened for them.
    pub opens_firewall: bool,
}

/// Lowers the maximum segment size that a SYN announces. The kernel takes the smaller MTU of the routes to both ends.
const CLAMP_MSS: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";

impl Nat {
    /// In the agent's network: forwards a sandbox's packets to the host, but never to private ranges or to another
    /// sandbox. Port isolation does not cover routed packets. Nothing else changes the rules here.
    pub(super) fn restrict_sandboxes(&self) -> io::Result<()> {
        replace(
            "sandkeeper",
            &format!(
                "chain forward {{
                    type filter hook forward priority filter;
                    iifname \"bridge\" oifname \"bridge\" drop
                    {}
                    {}
                    iifname \"bridge\" ip daddr {{ {} }} reject with icmp type admin-prohibited
                }}",
                self.name_servers("bridge"),
                self.allowed("bridge", "ip daddr"),
                list(&PRIVATE_NETWORKS)
            ),
        )
    }

    /// In the host's network: sandboxes reach the internet, but not the host, except as their name server. Nor do they
    /// reach services forwarded from the host's addresses, such as Docker's published ports.
    ///
    /// The links of sandboxes have an MTU of 1500, and some networks drop larger packets than the host's MTU without an
    /// ICMP message. The TCP segment size is therefore lowered to what each connection's route allows.
    pub(super) fn translate(&self, uplink: &str, subnet: Ipv4Net) -> io::Result<()> {
        let name_servers = self.name_servers(uplink);
        let allowed = self.allowed(uplink, "ct original ip daddr");
        let diverted_queries = format!(
            "iifname \"{uplink}\" ct original ip daddr {{ {} }} meta l4proto {{ tcp, udp }} ct original proto-dst 53 accept",
            list(&self.dns)
        );
        replace(
            &table(uplink),
            &format!(
                "chain prerouting {{
                    type filter hook prerouting priority mangle;
                    iifname \"{uplink}\" ct state established,related accept
                    {name_servers}
                    iifname \"{uplink}\" fib daddr type local drop
                }}
                chain input {{
                    type filter hook input priority filter;
                    iifname \"{uplink}\" ct state established,related accept
                    {name_servers}
                    iifname \"{uplink}\" drop
                }}
                chain forward {{
                    type filter hook forward priority filter;
                    iifname \"{uplink}\" {CLAMP_MSS}
                    oifname \"{uplink}\" {CLAMP_MSS}
                    {diverted_queries}
                    {allowed}
                    iifname \"{uplink}\" ct status dnat drop
                    oifname \"{uplink}\" ct state established,related accept
                    oifname \"{uplink}\" drop
                }}
                chain postrouting {{
                    type nat hook postrouting priority srcnat;
                    ip saddr {subnet} oifname != \"{uplink}\" masquerade
                }}"
            ),
        )?;
        for Blockage { by, command } in
            Firewall::read().iter().flat_map(|rules| rules.blocking_egress(subnet))
        {
            tracing::warn!("sandboxes have no egress, because {by} drops forwarded packets; run `{command}`");
        }
        Ok(())
    }

    /// In the agent's network: gives packets to pasta under one address. pasta connects as a program of the host, so the
    /// host's addresses are blocked here, also for the egress proxy.
    ///
    /// Debian 12's pasta updates windows with segments that have no flags. These are not translated, and this
    /// network's own stack must not answer them with a reset.
    pub(super) fn translate_for_pasta(&self, host: &[Ipv4Addr]) -> io::Result<()> {
        let special = [([0, 0, 0, 0], 8), ([127, 0, 0, 0], 8), ([224, 0, 0, 0], 3)]
            .map(|(first, prefix)| Ipv4Net::new_assert(first.into(), prefix));
        let blocked =
            list(&Ipv4Net::aggregate(&host.iter().copied().map(Ipv4Net::from).chain(special).collect()));
        let name_servers = self.name_servers("bridge");
        let dns = list(&self.dns);
        let rules = format!(
            "chain forward {{
                type filter hook forward priority filter;
                {name_servers}
                iifname \"bridge\" ip daddr {{ {blocked} }} reject with icmp type admin-prohibited
            }}
            chain output {{
                type filter hook output priority filter;
                ip daddr {{ {dns} }} meta l4proto {{ tcp, udp }} th dport 53 accept
                oifname \"uplink\" ip daddr {{ {blocked} }} reject
            }}
            chain input {{
                type filter hook input priority filter;
                iifname \"uplink\" ct state invalid drop
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat;
                iifname \"bridge\" masquerade
            }}"
        );
        replace("sandkeeper_pasta", &rules)
    }

    fn name_servers(&self, from: &str) -> String {
        let servers = list(&self.dns);
        format!("iifname \"{from}\" ip daddr {{ {servers} }} meta l4proto {{ tcp, udp }} th dport 53 accept")
    }

    /// `target`: the packet field that must match an allowed address.
    fn allowed(&self, from: &str, target: &str) -> String {
        if self.allow.is_empty() {
            return String::new();
        }
        format!("iifname \"{from}\" {target} {{ {} }} accept", list(&Ipv4Net::aggregate(&self.allow)))
    }

    /// In the host's network: whether the rules exist. A firewall reload removes them.
    pub(super) fn is_installed(uplink: &str) -> io::Result<bool> {
        exists(&table(uplink))
    }

    /// In the host's network: removes the rules.
    pub(super) fn remove(uplink: &str) -> io::Result<()> {
        delete(&table(uplink))
    }
}

/// Whether a table exists.
pub(super) fn exists(table: &str) -> io::Result<bool> {
    Ok(Command::new("nft").args(["list", "table", "inet", table]).output()?.status.success())
}

/// The interface names in a set of a table. Empty if there is no such set.
pub(super) fn interface_set(table: &str, set: &str) -> io::Result<Vec<String>> {
    let listed = Command::new("nft").args(["list", "set", "inet", table, set]).output()?.stdout;
    Ok(String::from_utf8_lossy(&listed).split('"').skip(1).step_by(2).map(str::to_owned).collect())
}

/// Deletes a table. A missing table cannot be deleted, so it is created first.
pub(super) fn delete(table: &str) -> io::Result<()> {
    nft(&format!("table inet {table}\ndelete table inet {table}\n"))
}

/// Formats `items` as the elements of a set.
pub(super) fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The name of the agent's table in the machine's network.
fn table(uplink: &str) -> String {
    format!("sandkeeper_{uplink}")
}

/// Replaces a table as a whole.
pub(super) fn replace(table: &str, content: &str) -> io::Result<()> {
    nft(&format!("table inet {table}\ndelete table inet {table}\ntable inet {table} {{\n{content}\n}}\n"))
}

/// Checks that the packet filter is usable. The error says what to do.
pub(super) fn check() -> io::Result<()> {
    nft("")
}

/// Runs an nft script atomically in the calling thread's network.
pub(super) fn nft(script: &str) -> io::Result<()> {
    let started =
        Command::new(programs::find("nft").filter(|_| is_rootless()).unwrap_or_else(|| "nft".into()))
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
    let mut child = started.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::new(
            error.kind(),
            "nft is not installed; install it (Debian: apt-get install nftables), or run without \
             --network-nat",
        ),
        _ => error,
    })?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(script.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
