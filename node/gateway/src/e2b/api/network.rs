//! Translates E2B's network options, which allow everything that they do not deny, into a list of allowed networks.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};
use sandkeeper_client::v1;
use serde::Deserialize;

use super::unsupported::{self, OtherOptions};
use crate::config::Config;
use crate::error::ApiError;
use crate::preview::PUBLIC_TRAFFIC_LABEL;

/// The most entries in `allowOut` and in `denyOut`.
const MAX_RULES: usize = 256;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NetworkOptions {
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    allow_public_traffic: Option<bool>,
    expose_localhost_ports: Option<bool>,
    #[serde(flatten)]
    other: OtherOptions,
}

/// The networks that a sandbox may connect to.
pub(super) struct Allowed(Vec<Ipv4Net>);

impl NetworkOptions {
    /// The label that makes the sandbox's ports public, if the options ask for that.
    pub(super) fn public_label(&self, config: &Config) -> Result<Option<(String, String)>, ApiError> {
        if self.allow_public_traffic != Some(true) {
            return Ok(None);
        }
        if !config.allow_public_traffic {
            let advice = "start the gateway with --allow-public-traffic, send the traffic access token, or list ports in \
                          the template's label sandkeeper/public-ports";
            return Err(unsupported::option("allowPublicTraffic", advice));
        }
        Ok(Some((PUBLIC_TRAFFIC_LABEL.to_owned(), "true".to_owned())))
    }

    /// None: the options restrict nothing.
    pub(super) fn allowed(&self, internet_access: bool) -> Result<Option<Allowed>, ApiError> {
        self.other.reject()?;
        if self.expose_localhost_ports == Some(false) {
            return Err(unsupported::option("exposeLocalhostPorts", "previews also reach ports on loopback"));
        }
        let mut allowed = parse("network.allowOut", self.allow_out.as_deref())?;
        let mut denied = parse("network.denyOut", self.deny_out.as_deref())?;
        if !internet_access {
            denied.push(Ipv4Net::default());
        }
        if denied.is_empty() {
            return Ok(None);
        }
        add_remainder(Ipv4Net::default(), &denied, &mut allowed);
        Ok(Some(Allowed(allowed)))
    }
}

impl Allowed {
    /// The rules for a sandbox. They replace those of its template, so they must allow no more than these.
    pub(super) fn within(self, template: Option<&v1::Egress>) -> v1::Egress {
        let limits: Vec<Ipv4Net> = match template {
            Some(egress) => egress.allow.iter().filter_map(|network| network.parse().ok()).collect(),
            None => vec![Ipv4Net::default()],
        };
        let overlap =
            |a: &Ipv4Net, b: &Ipv4Net| if a.contains(b) { Some(*b) } else { b.contains(a).then_some(*a) };
        let both = self.0.iter().flat_map(|own| limits.iter().filter_map(move |limit| overlap(own, limit)));
        v1::Egress { allow: Ipv4Net::aggregate(&both.collect()).iter().map(ToString::to_string).collect() }
    }
}

/// Parses addresses and networks. Sandboxes have no IPv6, so those entries have no effect.
fn parse(field: &str, entries: Option<&[String]>) -> Result<Vec<Ipv4Net>, ApiError> {
    let entries = entries.unwrap_or_default();
    if entries.len() > MAX_RULES {
        return Err(ApiError::invalid(field, format_args!("must have at most {MAX_RULES} entries")));
    }
    let mut networks = Vec::new();
    for entry in entries {
        match entry.parse::<IpNet>().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from)) {
            Ok(IpNet::V4(network)) => networks.push(network.trunc()),
            Ok(IpNet::V6(_)) => {}
            Err(_) => {
                let problem =
                    format!("{entry:?} is not an IP address or a CIDR block; domain names are not supported");
                return Err(ApiError::invalid(field, problem));
            }
        }
    }
    Ok(networks)
}

/// Adds the parts of `network` that are not denied.
fn add_remainder(network: Ipv4Net, denied: &[Ipv4Net], allowed: &mut Vec<Ipv4Net>) {
    if denied.iter().any(|denied| denied.contains(&network)) {
        return;
    }
    if !denied.iter().any(|denied| network.contains(denied)) {
        allowed.push(network);
        return;
    }
    for half in network.subnets(network.prefix_len() + 1).into_iter().flatten() {
        add_remainder(half, denied, allowed);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn egress(options: Value, internet_access: bool, template: Option<&[&str]>) -> Option<Vec<String>> {
        let template =
            template.map(|allow| v1::Egress { allow: allow.iter().map(ToString::to_string).collect() });
        let options: NetworkOptions = serde_json::from_value(options).unwrap();
        Some(options.allowed(internet_access).unwrap()?.within(template.as_ref()).allow)
    }

    #[test]
    fn allow_takes_precedence_over_deny() {
        assert_eq!(egress(json!({ "allowOut": ["192.0.2.1"] }), true, None), None);
        assert_eq!(egress(json!({}), false, None), Some(Vec::new()));
        assert_eq!(egress(json!({ "allowOut": ["192.0.2.1"] }), false, None).unwrap(), ["192.0.2.1/32"]);
        let options = json!({ "denyOut": ["192.0.0.0/2", "::/0"], "allowOut": ["192.0.2.7/24"] });
        assert_eq!(egress(options, true, None).unwrap(), ["0.0.0.0/1", "128.0.0.0/2", "192.0.2.0/24"]);
        assert_eq!(egress(json!({ "denyOut": ["192.0.2.1"] }), true, None).unwrap().len(), 32);
    }

    #[test]
    fn options_never_allow_more_than_the_template() {
        let options = json!({ "denyOut": ["192.0.2.0/25"], "allowOut": ["198.51.100.1"] });
        assert_eq!(egress(options.clone(), true, Some(&["192.0.2.0/24"])).unwrap(), ["192.0.2.128/25"]);
        assert_eq!(egress(options, true, Some(&[])), Some(Vec::new()));
    }
}
