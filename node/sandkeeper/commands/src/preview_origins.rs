//! Parses the values of `--preview-origin` and `--preview-host`.

use std::net::Ipv6Addr;

use sandkeeper_cli_base::parse::{self, ParseError};

/// Parses `SCHEME://HOST[:PORT]`, and returns it in lower case.
pub fn origin(text: &str) -> Result<String, ParseError> {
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
        return Err("expected an origin without a path or a wildcard, such as https://app.example.com".into());
    }
    Ok(origin)
}

/// Parses the host that previews present.
pub fn host(text: &str) -> Result<String, ParseError> {
    sandkeeper_syntax::preview_host::check(text).map_err(ParseError::new)?;
    Ok(text.to_owned())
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
