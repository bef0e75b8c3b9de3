//! Translates `allowOut` and `denyOut`, where an allow wins, into egress rules, where a deny wins.

use ipnet::{IpNet, Ipv4Net};
use sandkeeper_egress_rules::{Rule, RuleSet};

use crate::error::ApiError;

pub(super) const ALL_TRAFFIC: &str = "0.0.0.0/0";
/// The most entries in `allowOut` and in `denyOut`.
const MAX_ENTRIES: usize = 256;
/// The cluster's limit for an allow list.
const MAX_NETWORKS: usize = 64;
const ALLOW_OUT: &str = "network.allowOut";
const DENY_OUT: &str = "network.denyOut";

/// Everything is allowed that is not denied.
#[derive(Clone, Debug, Default)]
pub(super) struct Destinations {
    /// Empty unless everything is denied.
    names: Vec<Rule>,
    allowed: Vec<Ipv4Net>,
    denied: Vec<Ipv4Net>,
}

impl Destinations {
    pub(super) fn parse(allow: &[String], deny: &[String], internet_access: bool) -> Result<Self, ApiError> {
        if allow.iter().any(|entry| entry == "*") {
            let problem = "\"*\" is not supported; list the domains, or omit allow_out and deny_out to allow everything";
            return Err(ApiError::invalid(ALLOW_OUT, problem));
        }
        let (allowed, names) = parse_list(ALLOW_OUT, allow)?;
        let (mut denied, denied_names) = parse_list(DENY_OUT, deny)?;
        if let Some(name) = denied_names.first() {
            let problem = format!(
                "takes only addresses and CIDR blocks; to deny {name}, run `sandkeeper template update NAME \
                 --egress-deny '{name}'`"
            );
            return Err(ApiError::invalid(DENY_OUT, problem));
        }
        if !internet_access {
            denied.push(Ipv4Net::default());
        }
        let destinations = Self { names, allowed, denied };
        if !destinations.names.is_empty() && !destinations.denies_all() {
            let problem = format!(
                "a domain has no effect while other traffic is allowed; add {ALL_TRAFFIC} (ALL_TRAFFIC) to deny_out, or \
                 set allow_internet_access to false"
            );
            return Err(ApiError::invalid(ALLOW_OUT, problem));
        }
        Ok(destinations)
    }

    pub(super) fn is_open(&self) -> bool {
        self.denied.is_empty()
    }

    fn denies_all(&self) -> bool {
        self.denied.contains(&Ipv4Net::default())
    }

    /// The equivalent rules, in a form that can be combined with those of `template`.
    pub(super) fn rules(self, template: &RuleSet) -> RuleSet {
        if self.is_open() {
            return RuleSet::default();
        }
        let rules =
            |networks: Vec<Ipv4Net>| networks.into_iter().map(|network| Rule::Network(network.into()));
        let mut allowed = self.allowed.clone();
        add_remainder(Ipv4Net::default(), &self.denied, &mut allowed);
        let allowed = Ipv4Net::aggregate(&allowed);
        // Every agent enforces an allow list of networks, but the template's names have no overlap with one.
        let has_names = template.allow.iter().flatten().any(|rule| matches!(rule, Rule::Name(_)));
        if self.denies_all() || (allowed.len() <= MAX_NETWORKS && !has_names) {
            return RuleSet { allow: Some(rules(allowed).chain(self.names).collect()), ..RuleSet::default() };
        }
        let mut denied = Vec::new();
        for network in Ipv4Net::aggregate(&self.denied) {
            add_remainder(network, &self.allowed, &mut denied);
        }
        RuleSet { deny: rules(denied).collect(), ..RuleSet::default() }
    }
}

/// Returns the networks and the names. Sandboxes have no IPv6, so those entries have no effect.
fn parse_list(field: &str, entries: &[String]) -> Result<(Vec<Ipv4Net>, Vec<Rule>), ApiError> {
    if entries.len() > MAX_ENTRIES {
        return Err(ApiError::invalid(field, format_args!("must have at most {MAX_ENTRIES} entries")));
    }
    let mut networks = Vec::new();
    let mut names = Vec::new();
    for entry in entries {
        match entry.parse::<Rule>().map_err(|problem| ApiError::invalid(field, problem))? {
            Rule::Network(IpNet::V4(network)) => networks.push(network),
            Rule::Network(IpNet::V6(_)) => {}
            name @ Rule::Name(_) => names.push(name),
        }
    }
    Ok((networks, names))
}

/// Adds the parts of `network` that are not in `excluded`.
fn add_remainder(network: Ipv4Net, excluded: &[Ipv4Net], remainder: &mut Vec<Ipv4Net>) {
    if excluded.iter().any(|excluded| excluded.contains(&network)) {
        return;
    }
    if !excluded.iter().any(|excluded| network.contains(excluded)) {
        remainder.push(network);
        return;
    }
    for half in network.subnets(network.prefix_len() + 1).into_iter().flatten() {
        add_remainder(half, excluded, remainder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(allow: &str, deny: &str, internet_access: bool) -> Result<Destinations, ApiError> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        Destinations::parse(&words(allow), &words(deny), internet_access)
    }

    fn list(text: &str) -> Vec<Rule> {
        text.split_whitespace().map(|rule| rule.parse().unwrap()).collect()
    }

    fn allowing(text: &str) -> RuleSet {
        RuleSet { allow: Some(list(text)), ..RuleSet::default() }
    }

    fn egress(allow: &str, deny: &str, template: &RuleSet) -> RuleSet {
        parse(allow, deny, true).unwrap().rules(template).within(template).unwrap()
    }

    #[test]
    fn allow_takes_precedence_over_deny() {
        let open = RuleSet::default();
        assert_eq!(egress("192.0.2.1", "", &open), open);
        assert_eq!(parse("", "", false).unwrap().rules(&open), allowing(""));
        assert_eq!(egress("*.a.test 192.0.2.1", ALL_TRAFFIC, &open), allowing("192.0.2.1 *.a.test"));
        assert_eq!(
            egress("192.0.2.7/24", "192.0.0.0/2 ::/0", &open),
            allowing("0.0.0.0/1 128.0.0.0/2 192.0.2.0/24")
        );
        assert_eq!(egress("", "192.0.2.1", &open).allow.unwrap().len(), 32);
    }

    #[test]
    fn a_long_remainder_becomes_a_deny_list() {
        let open = RuleSet::default();
        let rules = egress("203.0.113.0/25", "10.0.0.1 192.0.2.1 198.51.100.1 203.0.113.0/24", &open);
        assert_eq!(rules, RuleSet { deny: list("10.0.0.1 192.0.2.1 198.51.100.1 203.0.113.128/25"), ..open });
    }

    #[test]
    fn options_never_allow_more_than_the_template() {
        assert_eq!(
            egress("198.51.100.1", "192.0.2.0/25", &allowing("192.0.2.0/24")),
            allowing("192.0.2.128/25")
        );
        assert_eq!(egress("198.51.100.1", "192.0.2.0/25", &allowing("")), allowing(""));
        let names = allowing("*.a.test");
        assert_eq!(egress("x.a.test b.test", ALL_TRAFFIC, &names), allowing("x.a.test"));
        assert_eq!(egress("", "192.0.2.1", &names), RuleSet { deny: list("192.0.2.1"), ..names });
    }

    #[test]
    fn errors_say_what_to_do() {
        for (allow, deny, says) in [
            ("*", ALL_TRAFFIC, "omit allow_out"),
            ("a.test", "192.0.2.1", "ALL_TRAFFIC"),
            ("*.com", ALL_TRAFFIC, "top-level"),
            ("", "a.test", "--egress-deny"),
        ] {
            let error = parse(allow, deny, true).unwrap_err();
            assert!(error.message.contains(says), "{error:?}");
        }
    }

    #[test]
    fn fuzz_network_options() {
        let samples = [
            "192.0.2.7/24;192.0.0.0/2 ::/0",
            "*.a.test 1.0.0.1;0.0.0.0/0",
            "9.0.0.0/25;9.0.0.0/8 99.0.0.1 199.0.0.1",
        ];
        test_fuzz::fuzz_text!("E2B's network options", samples, |text: &str| {
            let (allow, deny) = text.split_once(';').unwrap_or(("", text));
            let Ok(given) = parse(allow, deny, true) else { return false };
            let rules = egress(allow, deny, &RuleSet::default());
            let allow = list(allow);
            let deny = list(deny);
            let edges =
                given.allowed.iter().chain(&given.denied).flat_map(|net| [net.network(), net.broadcast()]);
            for address in
                edges.filter(|address| !address.is_broadcast()).take(16).map(std::net::IpAddr::from)
            {
                let has = |rules: &[Rule]| {
                    rules.iter().any(|rule| matches!(rule, Rule::Network(net) if net.contains(&address)))
                };
                let is_allowed = rules.allow.as_deref().is_none_or(has) && !has(&rules.deny);
                assert_eq!(is_allowed, has(&allow) || !has(&deny), "{address} in {text:?}");
            }
            true
        });
    }
}
