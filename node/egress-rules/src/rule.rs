//! One entry of an allow list or a deny list.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::name::{Authority, Name, split_port};

/// The ports that a name without a port allows.
pub const WEB_PORTS: [u16; 2] = [80, 443];

/// A destination. Equal rules are displayed as equal text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Every port and protocol of these addresses.
    Network(IpNet),
    /// TCP connections to servers of this name.
    Name(NameRule),
}

/// `NAME[:PORT]`, or `*.DOMAIN[:PORT]` for all names below a domain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameRule {
    domain: Name,
    is_wildcard: bool,
    /// The port, if the rule names one.
    pub port: Option<u16>,
}

impl NameRule {
    /// Whether the rule covers this name, on any port.
    pub fn matches(&self, name: &Name) -> bool {
        if self.is_wildcard { name.is_below(&self.domain) } else { *name == self.domain }
    }

    /// Its name, unless it is a wildcard.
    pub fn exact_name(&self) -> Option<&Name> {
        (!self.is_wildcard).then_some(&self.domain)
    }

    /// Whether the rule covers this port when it allows its names.
    pub fn allows_port(&self, port: u16) -> bool {
        self.port.map_or(WEB_PORTS.contains(&port), |own| own == port)
    }

    fn covers_names(&self, other: &Self) -> bool {
        let is_same = self.domain == other.domain && self.is_wildcard == other.is_wildcard;
        is_same || (self.is_wildcard && other.domain.is_below(&self.domain))
    }
}

impl Rule {
    /// The rule that allows what both of these do. A name and a network overlap only if that is 0.0.0.0/0.
    pub fn overlap(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Self::Network(a), Self::Network(b)) if a.contains(b) => Some(other.clone()),
            (Self::Network(a), Self::Network(b)) => b.contains(a).then(|| self.clone()),
            (Self::Network(network), name) | (name, Self::Network(network)) => {
                (*network == IpNet::default()).then(|| name.clone())
            }
            (Self::Name(a), Self::Name(b)) => {
                let narrow = if a.covers_names(b) { b } else { b.covers_names(a).then_some(a)? };
                let port = a.port.or(b.port);
                let is_shared = port.is_none_or(|port| a.allows_port(port) && b.allows_port(port));
                is_shared.then(|| Self::Name(NameRule { port, ..narrow.clone() }))
            }
        }
    }
}

impl FromStr for Rule {
    /// A message for users, which quotes the text.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(network) = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            return Ok(Self::Network(network.trunc()));
        }
        name_rule(text).map(Self::Name).map_err(|problem| {
            format!("{text:?} {problem}; use a form such as pypi.org, *.github.com, example.com:22 or 192.0.2.0/24")
        })
    }
}

fn name_rule(text: &str) -> Result<NameRule, &'static str> {
    const TOO_WIDE: &str = "is a wildcard over a whole top-level domain";
    let Authority { host, port } = split_port(text)?;
    let (domain, is_wildcard) = host.strip_prefix("*.").map_or((host, false), |domain| (domain, true));
    if domain.contains('*') {
        return Err(if host == "*" { TOO_WIDE } else { "has a wildcard that is not its whole first label" });
    }
    let domain: Name = domain.parse()?;
    if domain.is_top_level() {
        return Err(if is_wildcard { TOO_WIDE } else { "is not a fully qualified name" });
    }
    Ok(NameRule { domain, is_wildcard, port })
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(f),
            Self::Name(NameRule { domain, is_wildcard, port }) => {
                write!(f, "{}{domain}", if *is_wildcard { "*." } else { "" })?;
                port.map_or(Ok(()), |port| write!(f, ":{port}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_one_normal_form() {
        for (text, normal) in [
            ("PyPI.org.", "pypi.org"),
            ("*.GitHub.com:22", "*.github.com:22"),
            ("192.0.2.7/24", "192.0.2.0/24"),
            ("192.0.2.7", "192.0.2.7/32"),
            ("2001:db8::1", "2001:db8::1/128"),
        ] {
            assert_eq!(text.parse::<Rule>().unwrap().to_string(), normal);
        }
    }

    #[test]
    fn a_malformed_rule_says_what_is_wrong() {
        for (text, says) in [
            ("*.com", "top-level"),
            ("*", "top-level"),
            ("pypi", "fully qualified"),
            ("a*.example.com", "first label"),
            ("https://pypi.org", "scheme"),
            ("10.0.0.0/33", "valid network"),
            ("10.0.0.1:80", "only names"),
            ("10.0.0.256", "valid address"),
            ("example.com:0", "port"),
            ("evil.test\0.example.com", "characters"),
            ("a..example.com", "empty label"),
            ("", "empty label"),
            ("bücher.example", "Punycode"),
        ] {
            let error = text.parse::<Rule>().unwrap_err();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn an_overlap_allows_only_what_both_rules_do() {
        for (a, b, both) in [
            ("*.a.test", "x.y.a.test", Some("x.y.a.test")),
            ("*.a.test", "*.b.a.test:443", Some("*.b.a.test:443")),
            ("*.a.test", "a.test", None),
            ("*.a.test", "xa.test", None),
            ("a.test", "a.test:22", None),
            ("a.test", "0.0.0.0/0", Some("a.test")),
            ("a.test", "10.0.0.0/8", None),
            ("10.1.0.0/16", "10.0.0.0/8", Some("10.1.0.0/16")),
        ] {
            let a: Rule = a.parse().unwrap();
            let b: Rule = b.parse().unwrap();
            assert_eq!(a.overlap(&b).map(|rule| rule.to_string()).as_deref(), both);
            assert_eq!(a.overlap(&b), b.overlap(&a));
        }
    }

    #[test]
    fn fuzz_egress_rules() {
        let samples = ["*.a.test B.a.test.:443", "*.b.a.test:22 *.a.test:22", "192.0.2.7/24 2001:db8::1"];
        test_fuzz::fuzz_text!("egress rules", samples, |text: &str| {
            let rules: Vec<Rule> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
            for rule in &rules {
                assert_eq!(rule.to_string().parse().as_ref(), Ok(rule));
            }
            if let [a @ Rule::Name(first), b @ Rule::Name(second)] = &rules[..] {
                let names =
                    [first, second].map(|rule| [rule.domain.to_string(), format!("x.{}", rule.domain)]);
                for name in names.as_flattened().iter().filter_map(|name| name.parse().ok()) {
                    for port in [22, 80, 443] {
                        let allows = |rule: &Rule| matches!(rule, Rule::Name(rule) if rule.matches(&name) && rule.allows_port(port));
                        assert_eq!(
                            a.overlap(b).as_ref().is_some_and(allows),
                            allows(a) && allows(b),
                            "{text:?}"
                        );
                    }
                }
            }
            rules.len() == 2
        });
    }
}
