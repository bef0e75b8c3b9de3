//! `--preview-origin` and `--preview-host`, which set the labels for the origins of a sandbox's previews.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse;

pub use sandkeeper_gateway::PREVIEW_HOST_LABEL as HOST_LABEL;

/// The label that lists the origins, separated by commas.
pub const LABEL: &str = "sandkeeper/preview-origins";

/// Parses `SCHEME://HOST[:PORT]`, and returns it in lower case.
pub fn origin(text: &str) -> Result<String, String> {
    let origin = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let authority =
        origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://")).unwrap_or_default();
    let with_port = authority.rsplit_once(':').filter(|(_, port)| parse::port(port).is_ok());
    let host = with_port.map_or(authority, |(host, _)| host);
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(parse::is_dns_label),
    };
    if !is_host {
        return Err(
            "expected an origin without a path or a wildcard, such as https://app.example.com".to_owned()
        );
    }
    Ok(origin)
}

/// Parses the host that previews present.
pub fn host(text: &str) -> Result<String, String> {
    sandkeeper_gateway::check_preview_host(text)?;
    Ok(text.to_owned())
}

/// The value of [`LABEL`].
pub fn value(origins: &[String]) -> String {
    origins.iter().map(String::as_str).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(",")
}

/// Adds the labels for `origins` and `host`, if they are set.
pub fn add(
    mut labels: BTreeMap<String, String>,
    origins: &[String],
    host: Option<String>,
) -> Result<BTreeMap<String, String>, CliError> {
    if !origins.is_empty() && labels.insert(LABEL.to_owned(), value(origins)).is_some() {
        return Err(CliError::Usage(format!("--preview-origin and --label both set {LABEL}; remove one")));
    }
    if host.is_some_and(|host| labels.insert(HOST_LABEL.to_owned(), host).is_some()) {
        return Err(CliError::Usage(format!("--preview-host and --label both set {HOST_LABEL}; remove one")));
    }
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_a_scheme_a_host_and_a_port() {
        assert_eq!(origin("HTTPS://App.example.com/").unwrap(), "https://app.example.com");
        for good in ["http://localhost:3000", "http://127.0.0.1", "https://[::1]", "https://[::1]:8443"] {
            assert_eq!(origin(good).unwrap(), good);
        }
        for bad in
            ["*", "null", "example.com", "https://*.example.com", "https://a/b", "http://a,b", "http://a:0"]
        {
            assert!(origin(bad).is_err(), "{bad}");
        }
    }
}
