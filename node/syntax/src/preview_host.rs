//! The host that a sandbox's previews present to its servers, such as `localhost` or `localhost:${PORT}`.

use std::net::Ipv6Addr;

use url::Url;

/// The error for any invalid value.
pub const EXPECTED: &str =
    "must be a host name with an optional port, such as localhost or localhost:${PORT}";
/// Stands for the preview's port.
const PORT: &str = "${PORT}";
/// The limit of a label's value.
const MAX_BYTES: usize = 256;

/// Checks that the value is valid for every port.
pub fn check(value: &str) -> Result<(), &'static str> {
    parse(value, u16::MAX).map(drop)
}

/// The host that the server on `port` sees.
pub fn for_port(value: &str, port: u16) -> String {
    value.replace(PORT, &port.to_string()).to_ascii_lowercase()
}

/// The address of the own pages of the server on `port`.
pub fn parse(value: &str, port: u16) -> Result<Url, &'static str> {
    let text = for_port(value, port);
    let with_port = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok_and(|port| port > 0));
    let name = with_port.map_or(text.as_str(), |(name, _)| name);
    let is_name = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)),
    };
    Url::parse(&format!("http://{text}")).ok().filter(|_| is_name && value.len() <= MAX_BYTES).ok_or(EXPECTED)
}
