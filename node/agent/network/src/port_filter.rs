//! Filters what one sandbox sends.
//!
//! The filter is in the agent's network namespace, which outlives the agent and which the host's firewall does not
//! touch. A table at the sandbox's port of the bridge drops forged addresses, so its egress rules and the proxy can
//! identify it by its address. The rules keep no state, so a change applies to open connections too. Packets that pass
//! are still subject to the agent's own policy ([`super::nat`]). Everything here blocks, and works in the calling
//! thread's network.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use ipnet::Ipv4Net;
use nix::sched::{CloneFlags, unshare};
use sandkeeper_egress::{
    DNS_PORT, NetworkRules, PRIVATE_NETWORKS, Policy, SYN_LOG_GROUP, TCP_PORT, can_hold_handshakes,
};

use super::nat::{Nat, list, nft};
use super::plan;

/// The table that has the egress rules of all sandboxes.
const TABLE: &str = "ip sandkeeper_egress";
/// The most new connections and DNS queries a second that the proxy gets from one sandbox.
const MAX_PER_SECOND: u32 = 1_000;

/// Moves an incoming TCP segment out of the receive window. The sandbox then discards its data, and sends an
/// acknowledgement. `None`: the kernel forbids rewriting packets, as some do in a user namespace.
static INVALIDATE_RULE: LazyLock<Option<&str>> = LazyLock::new(|| {
    let rule = "oifname \"bridge\" tcp flags & rst == 0 tcp sequence set 0";
    is_supported(rule).then_some(rule)
});

/// Hands a SYN to the proxy, which connects to the server first. `None`: this host does not support that.
static HOLD_RULE: LazyLock<Option<String>> = LazyLock::new(|| {
    let rule = format!("log group {SYN_LOG_GROUP} drop");
    let works = can_hold_handshakes() && is_supported(&rule);
    if !works {
        tracing::warn!(
            "under egress rules with names, connections to closed ports are accepted and then reset; the agent \
             needs CAP_NET_RAW, and the kernel modules nft_log and nfnetlink_log"
        );
    }
    works.then_some(rule)
});

fn is_supported(rule: &str) -> bool {
    nft(&format!("table ip probe {{ chain probe {{ {rule}; }}; }}\ndelete table ip probe\n")).is_ok()
}

/// The settings of a sandbox's packet filter.
pub(super) struct Filter {
    pub(super) policy: Arc<Policy>,
    /// Whether its web traffic is for the upstream proxy, even if the policy needs no proxy.
    pub(super) proxies_web: bool,
}

/// Lets the sandbox at `address` send only from its own addresses, and only what `policy` allows. Without `nat`,
/// the agent has no proxy.
pub(super) fn install(
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    nat: Option<&Nat>,
    Filter { policy, proxies_web }: &Filter,
) -> io::Result<()> {
    let link = plan::link_name(address);
    let mut script = removal(address) + &source_check(&link, address);
    if !policy.is_open() {
        script += &rules(&link, address, policy);
    }
    if let Some(nat) = nat.filter(|_| policy.needs_proxy() || *proxies_web) {
        script += &redirection(address, gateway, nat, policy);
    }
    nft(&script)
}

/// Removes the filter of the sandbox at `address`, if it has one.
pub(super) fn remove(address: Ipv4Addr) -> io::Result<()> {
    nft(&removal(address))
}

/// Checks that this host can filter ports. Moves the calling thread into a new network namespace.
pub(super) fn probe() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    nft(&source_check("lo", Ipv4Addr::LOCALHOST))
}

/// Returns the nftables script that removes a sandbox's filter. Deleting a missing object fails, so the script creates
/// each one first.
fn removal(address: Ipv4Addr) -> String {
    let link = plan::link_name(address);
    format!(
        "table netdev {link}
        delete table netdev {link}
        add table {TABLE}
        add map {TABLE} sandboxes {{ type ipv4_addr : verdict; }}
        add set {TABLE} proxied {{ type ipv4_addr; }}
        add chain {TABLE} {link}
        add element {TABLE} sandboxes {{ {address} : goto {link} }}
        delete element {TABLE} sandboxes {{ {address} }}
        add element {TABLE} proxied {{ {address} }}
        delete element {TABLE} proxied {{ {address} }}
        add set {TABLE} only_web {{ type ipv4_addr; }}
        add element {TABLE} only_web {{ {address} }}
        delete element {TABLE} only_web {{ {address} }}
        flush chain {TABLE} {link}
        delete chain {TABLE} {link}\n"
    )
}

fn source_check(link: &str, address: Ipv4Addr) -> String {
    let hardware = plan::hardware_address(address).map(|byte| format!("{byte:02x}")).join(":");
    format!(
        "table netdev {link} {{
            chain from_sandbox {{
                type filter hook ingress device \"{link}\" priority filter; policy drop;
                ether saddr != {hardware} drop
                arp saddr ether {hardware} arp saddr ip {address} accept
                ip saddr {address} accept
            }}
        }}\n"
    )
}

/// Creates a chain of [`TABLE`], or replaces its rules. `hook` is empty for a chain that others go to.
fn chain(name: &str, hook: &str, rules: impl IntoIterator<Item = String>) -> String {
    let rules = rules.into_iter().map(|rule| format!("add rule {TABLE} {name} {rule}\n"));
    [format!("add chain {TABLE} {name} {hook}\nflush chain {TABLE} {name}\n")]
        .into_iter()
        .chain(rules)
        .collect()
}

/// The rules for packets that are routed.
fn rules(link: &str, address: Ipv4Addr, policy: &Policy) -> String {
    let mut refused = Vec::new();
    for (direction, address, port) in [("iifname", "daddr", "dport"), ("oifname", "saddr", "sport")] {
        let mut refuse =
            |packets: String| refused.push(format!("{direction} \"bridge\" {packets} goto refuse"));
        if policy.needs_proxy() {
            // These would bypass the proxy: connections from before the rules, and QUIC.
            refuse("meta l4proto tcp".to_owned());
            refuse(format!("udp {port} 443"));
        }
        for NetworkRules { allow, deny } in policy.networks() {
            if !deny.is_empty() {
                refuse(format!("ip {address} {{ {} }}", list(&deny)));
            }
            match allow.as_deref() {
                Some([]) => refuse(String::new()),
                Some(allow) => refuse(format!("ip {address} != {{ {} }}", list(allow))),
                None => {}
            }
        }
    }
    let refusals = INVALIDATE_RULE.into_iter().chain([
        // Dropping incoming TCP would leave the reader waiting. Its acknowledgement is answered with the reset.
        "oifname \"bridge\" meta l4proto tcp accept",
        // A reset ends a connection at once. An ICMP message does not, if it arrives while the sender holds its socket.
        "meta l4proto tcp reject with tcp reset",
        "reject with icmp type admin-prohibited",
    ]);
    let dispatch = [
        "iifname \"bridge\" ip saddr vmap @sandboxes",
        "oifname \"bridge\" meta l4proto { tcp, udp } ip daddr vmap @sandboxes",
    ];
    // The DNS relay is subject to the rules, as any name server is.
    let to_relay = "iifname \"bridge\" meta l4proto { tcp, udp } th dport 53 ip saddr vmap @sandboxes";
    [
        chain("refuse", "", refusals.map(str::to_owned)),
        chain(link, "", refused),
        chain("forward", "{ type filter hook forward priority filter; }", dispatch.map(str::to_owned)),
        chain("relayed", "{ type filter hook input priority filter; }", [to_relay.to_owned()]),
        format!("add element {TABLE} sandboxes {{ {address} : goto {link} }}\n"),
    ]
    .concat()
}

/// Sends TCP and DNS to the proxy. Connections to published ports come from the gateway, and stay as they are.
///
/// A sandbox whose rules need no proxy sends it only what is meant for the upstream proxy. Its other connections are routed.
fn redirection(address: Ipv4Addr, gateway: Ipv4Addr, nat: &Nat, policy: &Policy) -> String {
    let from = "iifname \"bridge\" ip saddr @proxied";
    let servers = list(&nat.dns);
    let direct = list(&Ipv4Net::aggregate(&[&PRIVATE_NETWORKS[..], &nat.allow].concat()));
    let only_web = (!policy.needs_proxy()).then(|| format!("add element {TABLE} only_web {{ {address} }}\n"));
    // All sandboxes share the queues of the listeners.
    let limit = format!(
        "update @rates {{ ip saddr limit rate over {MAX_PER_SECOND}/second burst {MAX_PER_SECOND} packets }} drop"
    );
    let tcp = format!("{from} ip daddr != {gateway} meta l4proto tcp");
    let mut redirects = vec![format!(
        "{from} ip daddr {{ {servers} }} meta l4proto {{ tcp, udp }} th dport 53 redirect to :{DNS_PORT}"
    )];
    redirects.extend([
        format!("ip saddr @only_web ip daddr {{ {direct} }} accept"),
        "ip saddr @only_web tcp dport != { 80, 443 } accept".to_owned(),
    ]);
    if let Some(hold) = &*HOLD_RULE {
        redirects
            .extend([&limit, hold].map(|action| format!("{tcp} tcp flags & (syn | ack) == syn {action}")));
    }
    redirects.push(format!("{tcp} redirect to :{TCP_PORT}"));
    // Connection tracking then translates the rest of a connection whose SYN the proxy has released.
    let released = format!("oifname \"lo\" ip saddr @proxied meta l4proto tcp dnat to {gateway}:{TCP_PORT}");
    let limits = [format!("udp dport {DNS_PORT}"), "tcp flags & (syn | ack) == syn".to_owned()]
        .map(|packets| format!("iifname \"bridge\" {packets} {limit}"));
    [
        format!(
            "add set {TABLE} rates {{ type ipv4_addr; size 4096; flags dynamic, timeout; timeout 10s; }}\n"
        ),
        chain("prerouting", "{ type nat hook prerouting priority dstnat; }", redirects),
        chain("output", "{ type nat hook output priority -100; }", [released]),
        chain("input", "{ type filter hook input priority filter; }", limits),
        format!("add element {TABLE} proxied {{ {address} }}\n"),
        only_web.unwrap_or_default(),
    ]
    .concat()
}
