//! Outgoing connections of sandboxes: the machine puts its own address in place of theirs. That takes rules of the kernel's
//! packet filter, which the program `nft` writes: the crates that could are under the GPL, or bind a C library.

use std::fs;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use ipnet::Ipv4Net;

/// What sandboxes may reach when they have egress: the world, and of what is near only this.
#[derive(Clone, Debug)]
pub(super) struct Nat {
    /// The name servers that they are told.
    pub dns: Vec<Ipv4Addr>,
    /// Other networks.
    pub allow: Vec<Ipv4Net>,
}

/// Where the machine's own neighbours are: programs that trust whoever reaches them, as Sandkeeper does, and what clouds tell their
/// machines. RFC 1918, RFC 6598, RFC 3927, and the address at which Azure's agents get their settings.
const NEAR: &str = "10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, 169.254.0.0/16, 168.63.129.16";

/// Where the machine's name servers stand: the second has those behind the one that systemd runs on the loopback interface.
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The machine's name servers that sandboxes can reach too.
pub(super) fn name_servers() -> io::Result<Vec<Ipv4Addr>> {
    let known = RESOLV_CONF.iter().filter_map(|path| fs::read_to_string(path).ok());
    known.map(|content| reachable(&content)).find(|servers| !servers.is_empty()).ok_or_else(|| {
        let what = format!(
            "{} lists no IPv4 name server that sandboxes can reach; set one with --network-dns",
            RESOLV_CONF[0]
        );
        io::Error::new(io::ErrorKind::NotFound, what)
    })
}

/// The name servers of a resolv.conf, but for those that answer only this machine.
fn reachable(resolv_conf: &str) -> Vec<Ipv4Addr> {
    let servers = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    servers
        .filter_map(|server| server.trim().parse::<Ipv4Addr>().ok())
        .filter(|ip| !ip.is_loopback())
        .collect()
}

impl Nat {
    /// In the agent's network: what comes from a sandbox goes to the machine, and never back to another sandbox (the bridge
    /// alone does not see to that once packets are passed on) nor to what is near. Nobody else changes the rules here.
    pub(super) fn restrict_sandboxes(&self) -> io::Result<()> {
        replace(
            "sandkeeper",
            &format!(
                "chain forward {{
                    type filter hook forward priority filter;
                    iifname \"bridge\" oifname \"bridge\" drop
                    {}
                    {}
                    iifname \"bridge\" ip daddr {{ {NEAR} }} reject with icmp type admin-prohibited
                }}",
                self.name_servers("bridge"),
                self.allowed("bridge", "ip daddr")
            ),
        )
    }

    /// In the machine's network: sandboxes reach the world, but not the machine itself, other than as their name server, nor
    /// what it serves under its own addresses for others, as Docker does for published ports.
    pub(super) fn translate(&self, uplink: &str, subnet: Ipv4Net) -> io::Result<()> {
        let (name_servers, allowed) =
            (self.name_servers(uplink), self.allowed(uplink, "ct original ip daddr"));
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
        if others_drop() {
            tracing::warn!(
                "sandboxes have no egress, because the host's firewall drops forwarded packets \
                 (Docker configures this). To allow egress: iptables -I FORWARD -i {uplink} -j \
                 ACCEPT; iptables -I FORWARD -o {uplink} -j ACCEPT"
            );
        }
        Ok(())
    }

    fn name_servers(&self, from: &str) -> String {
        let servers = list(&self.dns);
        format!("iifname \"{from}\" ip daddr {{ {servers} }} meta l4proto {{ tcp, udp }} th dport 53 accept")
    }

    /// `target`: what of a packet has to be allowed.
    fn allowed(&self, from: &str, target: &str) -> String {
        if self.allow.is_empty() {
            return String::new();
        }
        format!("iifname \"{from}\" {target} {{ {} }} accept", list(&Ipv4Net::aggregate(&self.allow)))
    }

    /// In the machine's network: whether the rules are there. A firewall that is loaded anew takes them away.
    pub(super) fn is_there(uplink: &str) -> io::Result<bool> {
        exists(&table(uplink))
    }

    /// In the machine's network: takes the rules away.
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

/// As the elements of a set.
pub(super) fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The name of the agent's table in the machine's network.
fn table(uplink: &str) -> String {
    format!("sandkeeper_{uplink}")
}

/// Whether the table that iptables writes drops what it does not know. An accept in a table of ours does not count there.
fn others_drop() -> bool {
    let listed = Command::new("nft").args(["list", "chain", "ip", "filter", "FORWARD"]).output();
    // If there is no such chain, it drops nothing.
    listed.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("policy drop"))
}

/// Replaces a table as a whole.
pub(super) fn replace(table: &str, content: &str) -> io::Result<()> {
    nft(&format!("table inet {table}\ndelete table inet {table}\ntable inet {table} {{\n{content}\n}}\n"))
}

/// Whether there is a filter of packets that can be used, and else what to do.
pub(super) fn check() -> io::Result<()> {
    nft("")
}

/// Runs a script of nft's, wholly or not at all, in the network of the calling thread.
pub(super) fn nft(script: &str) -> io::Result<()> {
    let started = Command::new("nft")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_that_answer_only_the_machine_are_left_out() {
        let conf = "# made by hand\nsearch a.example\nnameserver 127.0.0.53\nnameserver  10.0.0.2\nnameserver ::1\n\
            nameserver 1.1.1.1\noptions edns0\n";
        assert_eq!(reachable(conf), [Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(1, 1, 1, 1)]);
        assert!(reachable("nameserver 127.0.0.53\n").is_empty());
    }
}
