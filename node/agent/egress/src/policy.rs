//! What one sandbox may reach. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use ipnet::{IpNet, Ipv4Net};
use rustls::ServerConfig;
use sandkeeper_proto::v1;

use sandkeeper_egress_rules::{Name, Rule, WEB_PORTS};

/// Top-level domains that have no servers on the internet.
const PRIVATE_DOMAINS: [&str; 8] =
    ["arpa", "corp", "home", "internal", "lan", "local", "localdomain", "localhost"];

/// The rules of a sandbox and of its namespace. A connection must pass both.
#[derive(Debug, Default)]
pub struct Policy {
    layers: Vec<Layer>,
    hosts: Vec<Host>,
}

/// The rules of one owner: the namespace, or the sandbox.
#[derive(Debug)]
struct Layer {
    /// Whose rules these are, for messages.
    owner: &'static str,
    /// `None` allows everything.
    allow: Option<Vec<Rule>>,
    deny: Vec<Rule>,
}

/// The part of one list of rules that a packet filter can enforce. Sandboxes have no IPv6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRules {
    /// `None` allows everything.
    pub allow: Option<Vec<Ipv4Net>>,
    /// These are refused even if they are allowed.
    pub deny: Vec<Ipv4Net>,
}

/// A server whose requests are decrypted to set headers.
#[derive(Debug)]
pub(crate) struct Host {
    name: Name,
    port: u16,
    /// The values are marked as sensitive, so `Debug` omits them. The error says why requests are refused.
    pub headers: Result<HeaderMap, String>,
    /// The certificate that the sandbox is shown.
    pub tls: Option<Arc<ServerConfig>>,
}

/// A rule forbids a connection or a lookup.
#[derive(Debug)]
pub(crate) struct Refusal {
    /// For users.
    pub reason: String,
}

impl Refusal {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

/// The target of a connection. The address is unknown if an upstream proxy resolves the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub name: Option<Name>,
    pub address: Option<Ipv4Addr>,
    pub port: u16,
}

impl Destination {
    /// Its name, or else its address.
    pub(crate) fn host(&self) -> String {
        let address = || self.address.map(|address| address.to_string());
        self.name.as_ref().map(Name::to_string).or_else(address).unwrap_or_default()
    }
}

impl Policy {
    /// Parses a plan. The error is a message for users.
    pub fn new(plan: &v1::EgressPlan) -> Result<Self, String> {
        let layers = [("the namespace's policy", &plan.policy), ("the sandbox's rules", &plan.own)];
        let layers = layers.into_iter().filter_map(|(owner, rules)| Some(Layer::new(owner, rules.as_ref()?)));
        let mut layers = layers.collect::<Result<Vec<_>, _>>()?;
        layers.retain(|layer| layer.allow.is_some() || !layer.deny.is_empty());
        Ok(Self { layers, hosts: plan.hosts.iter().map(Host::new).collect::<Result<_, _>>()? })
    }

    /// Whether it allows everything and changes nothing.
    pub fn is_open(&self) -> bool {
        self.layers.is_empty() && self.hosts.is_empty()
    }

    /// Whether a packet filter alone cannot enforce it.
    pub fn needs_proxy(&self) -> bool {
        let mut rules = self.layers.iter().flat_map(|layer| layer.allow.iter().flatten().chain(&layer.deny));
        !self.hosts.is_empty() || rules.any(|rule| matches!(rule, Rule::Name(_)))
    }

    /// Returns the IPv4 rules for packets that bypass the proxy. A packet must pass each item.
    pub fn networks(&self) -> impl Iterator<Item = NetworkRules> {
        let networks = |rules: &[Rule]| {
            let ipv4 = rules.iter().filter_map(|rule| match rule {
                Rule::Network(IpNet::V4(network)) => Some(*network),
                _ => None,
            });
            Ipv4Net::aggregate(&ipv4.collect())
        };
        self.layers.iter().map(move |layer| NetworkRules {
            allow: layer.allow.as_deref().map(networks),
            deny: networks(&layer.deny),
        })
    }

    /// Checks a connection against every layer.
    pub(crate) fn check(&self, to: &Destination) -> Result<(), Refusal> {
        self.layers.iter().try_for_each(|layer| layer.check(to))?;
        to.name.as_ref().filter(|_| to.address.is_none()).map_or(Ok(()), |name| self.check_unresolved(name))
    }

    /// Only the upstream proxy knows this name's address, which may be a forbidden one. An allow rule accepts that risk.
    fn check_unresolved(&self, name: &Name) -> Result<(), Refusal> {
        if self.layers.iter().any(|layer| layer.allow.is_some()) {
            return Ok(());
        }
        let domain = name.as_str().rsplit_once('.').map(|(_, domain)| domain);
        if domain.is_none_or(|domain| PRIVATE_DOMAINS.contains(&domain)) {
            return Err(Refusal::new("the name belongs to a private network, and no rule allows it"));
        }
        for layer in &self.layers {
            if let Some(rule) = layer.deny.iter().find(|rule| matches!(rule, Rule::Network(IpNet::V4(_)))) {
                let denial = layer.denial(rule);
                return Err(Refusal::new(format!(
                    "only the upstream proxy knows its address, which may be {denial}"
                )));
            }
        }
        Ok(())
    }

    /// Like [`Self::check`], for a connection to an address that the sandbox chose. Its name can only count against it.
    pub(crate) fn check_address(&self, to: &Destination) -> Result<(), Refusal> {
        self.check(to).and_then(|()| self.check(&Destination { name: None, ..to.clone() }))
    }

    /// Checks that a name may be looked up. A query carries data, so it needs a rule for the name or its server.
    pub(crate) fn check_lookup(&self, name: &Name, server: Option<Ipv4Addr>) -> Result<(), Refusal> {
        let server = Destination { name: None, address: server, port: 53 };
        for layer in &self.layers {
            let is_denied =
                |rule: &&Rule| matches!(rule, Rule::Name(rule) if rule.port.is_none() && rule.matches(name));
            if let Some(rule) = layer.deny.iter().find(is_denied) {
                return Err(Refusal::new(layer.denial(rule)));
            }
            let is_for_name = |rule: &Rule| matches!(rule, Rule::Name(rule) if rule.matches(name));
            if !layer.allow.iter().flatten().any(is_for_name) {
                layer.check(&server)?;
            }
        }
        Ok(())
    }

    /// The exact names under which a connection to this address and port would be allowed.
    pub(crate) fn names_for(&self, address: Ipv4Addr, port: u16) -> BTreeSet<&Name> {
        let rules = self.layers.iter().flat_map(|layer| layer.allow.iter().flatten());
        let names = rules.filter_map(|rule| match rule {
            Rule::Name(rule) if rule.allows_port(port) => rule.exact_name(),
            _ => None,
        });
        let to = |name: &Name| Destination { name: Some(name.clone()), address: Some(address), port };
        names.filter(|name| self.check(&to(name)).is_ok()).collect()
    }

    pub(crate) fn denies_names(&self) -> bool {
        self.layers.iter().flat_map(|layer| &layer.deny).any(|rule| matches!(rule, Rule::Name(_)))
    }

    /// Whether connections to this port must be recognized by their TLS or HTTP host name.
    pub(crate) fn inspects(&self, looked_up: Option<&Name>, port: u16) -> bool {
        let may_be = |host: &Host| host.port == port && looked_up.is_none_or(|name| *name == host.name);
        WEB_PORTS.contains(&port) || self.hosts.iter().any(may_be)
    }

    pub(crate) fn host(&self, name: &Name, port: u16) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == *name && host.port == port)
    }
}

impl Layer {
    fn new(owner: &'static str, rules: &v1::EgressRules) -> Result<Self, String> {
        let parse = |texts: &[String]| texts.iter().map(|text| text.parse()).collect::<Result<Vec<_>, _>>();
        let allow = rules.egress.as_ref().map(|egress| parse(&egress.allow)).transpose()?;
        Ok(Self { owner, allow, deny: parse(&rules.deny)? })
    }

    fn check(&self, to: &Destination) -> Result<(), Refusal> {
        let matches = |rule: &Rule, is_deny: bool| match rule {
            Rule::Network(network) => {
                to.address.is_some_and(|address| network.contains(&IpAddr::V4(address)))
            }
            Rule::Name(rule) => {
                to.name.as_ref().is_some_and(|name| rule.matches(name))
                    && (rule.allows_port(to.port) || (is_deny && rule.port.is_none()))
            }
        };
        if let Some(rule) = self.deny.iter().find(|rule| matches(rule, true)) {
            return Err(Refusal::new(self.denial(rule)));
        }
        if self.allow.as_ref().is_some_and(|allow| !allow.iter().any(|rule| matches(rule, false))) {
            return Err(Refusal::new(format!("not allowed by {}", self.owner)));
        }
        Ok(())
    }

    fn denial(&self, rule: &Rule) -> String {
        format!("denied by {} ({rule})", self.owner)
    }
}

impl Host {
    fn new(host: &v1::InterceptedHost) -> Result<Self, String> {
        let name = host.name.parse().map_err(|problem| format!("the host {:?} {problem}", host.name))?;
        let port = u16::try_from(host.port).map_err(|_| format!("{} is not a port", host.port))?;
        let header = |(name, value): (&String, &String)| {
            let mut value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
            value.set_sensitive(true);
            Some((name.parse::<HeaderName>().ok()?, value))
        };
        let headers = if host.unavailable.is_empty() {
            let headers: Option<_> = host.headers.iter().map(header).collect();
            headers.ok_or_else(|| "a header's name or value is not valid".to_owned())
        } else {
            Err(host.unavailable.clone())
        };
        Ok(Self {
            name,
            port,
            headers,
            tls: crate::tls::server_config(&host.certificate, &host.key).map(Arc::new),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME_SERVER: Option<Ipv4Addr> = Some(Ipv4Addr::new(198, 51, 100, 53));

    /// Words that begin with `!` are denied. `all` stands for no allow list.
    fn rules(words: &str) -> v1::EgressRules {
        let words = words.split_whitespace();
        let allow: Vec<_> = words.clone().filter(|word| !word.starts_with('!')).map(str::to_owned).collect();
        let deny = words.filter_map(|word| word.strip_prefix('!')).map(str::to_owned).collect();
        v1::EgressRules { egress: (allow != ["all"]).then_some(v1::Egress { allow }), deny }
    }

    fn policy(namespace: &str, own: &str) -> Policy {
        let policy = Some(rules(namespace));
        let own = Some(rules(own));
        Policy::new(&v1::EgressPlan { policy, own, ..v1::EgressPlan::default() }).unwrap()
    }

    fn to(name: &str, port: u16) -> Destination {
        Destination { name: name.parse().ok(), address: Some(Ipv4Addr::new(192, 0, 2, 1)), port }
    }

    #[test]
    fn an_unresolved_name_of_a_private_network_is_refused() {
        for (name, is_allowed) in [("pypi.org", true), ("printer", false), ("wiki.example.internal", false)] {
            let to = Destination { name: name.parse().ok(), address: None, port: 80 };
            assert_eq!(Policy::default().check(&to).is_ok(), is_allowed, "{name}");
        }
    }

    #[test]
    fn a_connection_must_pass_both_lists_and_a_deny_wins() {
        for (namespace, own, name, port, passes) in [
            ("all", "", "a.test", 443, false),
            ("all", "a.test", "a.test", 443, true),
            ("all", "a.test", "a.test", 22, false),
            ("all", "a.test:22", "a.test", 443, false),
            ("all", "*.a.test", "x.y.a.test", 80, true),
            ("all", "*.a.test", "a.test", 80, false),
            ("all", "*.a.test", "xa.test", 80, false),
            ("all", "*.a.test !x.a.test", "x.a.test", 80, false),
            ("all", "all !a.test", "a.test", 22, false),
            ("all", "all !a.test:80", "a.test", 443, true),
            ("all", "a.test !192.0.2.0/24", "a.test", 443, false),
            ("a.test", "all", "b.test", 443, false),
            ("a.test", "0.0.0.0/0 b.test", "b.test", 443, false),
            ("a.test", "192.0.2.0/24", "a.test", 443, true),
            ("a.test", "192.0.2.0/24", "", 443, false),
            ("all !a.test", "a.test", "a.test", 443, false),
        ] {
            let result = policy(namespace, own).check(&to(name, port));
            assert_eq!(result.is_ok(), passes, "{namespace} | {own} | {name}:{port}: {result:?}");
        }
    }

    #[test]
    fn a_name_does_not_open_an_address_that_the_sandbox_chose() {
        assert!(policy("all", "a.test").check_address(&to("a.test", 443)).is_err());
        assert!(policy("all", "192.0.2.1 b.test").check_address(&to("a.test", 443)).is_ok());
        assert!(policy("all", "192.0.2.1 !a.test").check_address(&to("a.test", 443)).is_err());
    }

    #[test]
    fn a_lookup_needs_a_rule_for_the_name_or_the_name_server() {
        for (namespace, own, passes) in [
            ("all", "a.test:22", true),
            ("all", "b.test 192.0.2.0/24", false),
            ("all", "b.test 198.51.100.53", true),
            ("all", "all !b.test", true),
            ("all", "all !a.test", false),
            ("b.test", "a.test 0.0.0.0/0", false),
        ] {
            let result = policy(namespace, own).check_lookup(&"a.test".parse().unwrap(), NAME_SERVER);
            assert_eq!(result.is_ok(), passes, "{namespace} | {own}: {result:?}");
        }
    }
}
