//! The syntax of hosts and `HOST:PORT` addresses. Every address is checked here when it enters the program.
//!
//! Nothing is resolved: a name may have no DNS record yet when a process starts.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The longest DNS name, with its trailing dot.
const MAX_NAME_BYTES: usize = 254;

/// Why a text is not a host or an address. The message does not repeat the text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddressError {
    /// There is no host.
    NoHost,
    /// The text has a scheme or a path.
    Url,
    /// The host is neither a name nor an IP address.
    InvalidHost,
    /// An address has no port.
    NoPort,
    /// The port is not a number from 1 to 65535.
    InvalidPort,
    /// A host is followed by a port.
    UnexpectedPort,
    /// An IPv6 address has no brackets, so its last group could be the port.
    NoBrackets,
    /// An advertised address is `0.0.0.0` or `[::]`.
    Wildcard,
}

impl fmt::Display for AddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoHost => "the host is missing",
            Self::Url => "it must not be a URL or have a path",
            Self::InvalidHost => "the host is not a valid host name or IP address",
            Self::NoPort => "the port is missing",
            Self::InvalidPort => "the port must be a number from 1 to 65535",
            Self::UnexpectedPort => "it must not have a port",
            Self::NoBrackets => "an IPv6 address needs brackets and a port, as in [::1]:7600",
            Self::Wildcard => "other machines cannot connect to a wildcard address",
        })
    }
}

impl std::error::Error for AddressError {}

/// A host name or an IP address. An IPv6 address may have brackets and a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host(String);

impl Host {
    /// Whether this is `0.0.0.0` or `::`, which only reaches the machine that dials it.
    pub fn is_wildcard(&self) -> bool {
        self.0.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
    }
}

impl FromStr for Host {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if is_ipv6(bare) || is_name_or_ipv4(text) {
            return Ok(Self(bare.to_owned()));
        }
        Err(match text.rsplit_once(':') {
            _ if text.is_empty() => AddressError::NoHost,
            _ if text.contains('/') => AddressError::Url,
            Some((host, _)) if is_name_or_ipv4(host) || host.ends_with(']') => AddressError::UnexpectedPort,
            _ => AddressError::InvalidHost,
        })
    }
}

/// A `HOST:PORT` address that can be dialed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    host: Host,
    port: u16,
}

impl Address {
    /// Parses an address that other machines will dial, and so must not be a wildcard.
    pub fn advertised(text: &str) -> Result<Self, AddressError> {
        let address: Self = text.parse()?;
        if address.host.is_wildcard() { Err(AddressError::Wildcard) } else { Ok(address) }
    }

    /// Reads `::1:7600` as `[::1]:7600`, for settings that have always taken the last group as the port.
    pub fn without_brackets(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':').filter(|(host, _)| is_ipv6(host))?;
        format!("[{host}]:{port}").parse().ok()
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.contains('/') {
            return Err(AddressError::Url);
        }
        let (host, port) = match text.rsplit_once(':') {
            _ if text.is_empty() => return Err(AddressError::NoHost),
            Some(parts) if !text.ends_with(']') => parts,
            _ => return Err(AddressError::NoPort),
        };
        if is_ipv6(text) || is_ipv6(host) {
            return Err(AddressError::NoBrackets);
        }
        let host = host.parse().map_err(|error| match error {
            AddressError::UnexpectedPort => AddressError::InvalidHost,
            error => error,
        })?;
        match port.parse() {
            Ok(number) if number > 0 && !port.starts_with('+') => Ok(Self { host, port: number }),
            _ => Err(AddressError::InvalidPort),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_host_port(&self.host.0, self.port))
    }
}

/// `host:port`, with brackets around an IPv6 address.
pub fn join_host_port(host: &str, port: u16) -> String {
    if is_ipv6(host) { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn is_ipv6(text: &str) -> bool {
    match text.split_once('%') {
        Some((address, zone)) => address.parse::<Ipv6Addr>().is_ok() && zone.split('.').all(is_label),
        None => text.parse::<Ipv6Addr>().is_ok(),
    }
}

fn is_name_or_ipv4(text: &str) -> bool {
    let labels: Vec<_> = text.strip_suffix('.').unwrap_or(text).split('.').collect();
    // Resolvers read a leading zero as octal, so 10.0.0.010 would silently be another machine.
    if labels.len() == 4 && labels.iter().all(|label| label.bytes().all(|byte| byte.is_ascii_digit())) {
        return text.parse::<Ipv4Addr>().is_ok();
    }
    text.len() <= MAX_NAME_BYTES && labels.into_iter().all(is_label)
}

/// Underscores are not valid in host names, but Docker Compose generates them and resolvers accept them.
fn is_label(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::AddressError::{InvalidHost, InvalidPort, NoBrackets, NoHost, NoPort, UnexpectedPort, Url};
    use super::*;

    #[test]
    fn a_valid_address_is_printed_as_it_was_written() {
        for text in
            ["a:1", "Node_1.example.:65535", "10.0.0.1:80", "0.0.0.0:80", "[::1]:80", "[fe80::1%2]:80"]
        {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn an_invalid_address_is_rejected_with_its_reason() {
        for (error, texts) in [
            (NoHost, &["", ":80"][..]),
            (Url, &["http://a:80", "a:80/", "dns:///a"]),
            (NoPort, &["a", "10.0.0.1", "[::1]"]),
            (InvalidPort, &["a:", "a:0", "a:65536", "a:http", "a:+80", "a:80 "]),
            (NoBrackets, &["::1", "::1:7600", "fe80::1:17600", ":::7600"]),
            (InvalidHost, &[" a:1", "*:1", "a..b:1", "[a]:1", "a:1:2", "10.0.0.256:1", "10.0.0.010:1"]),
        ] {
            for text in texts {
                assert_eq!(text.parse::<Address>(), Err(error.clone()), "{text}");
            }
        }
        for text in ["0.0.0.0:1", "[::]:1", "[::ffff:0.0.0.0]:1"] {
            assert_eq!(Address::advertised(text), Err(AddressError::Wildcard), "{text}");
        }
        assert_eq!(Address::without_brackets("::1:7600").unwrap().to_string(), "[::1]:7600");
        assert_eq!(Address::without_brackets("fe80::1"), None);
    }

    #[test]
    fn every_valid_host_gives_a_valid_address() {
        for host in ["worker", "10.0.0.1", "::1", "[::1]", "fe80::1%eth0.7"] {
            let address: Address = join_host_port(host, 80).parse().unwrap();
            assert_eq!(address.host, host.parse().unwrap());
        }
        for (host, error) in [
            ("", NoHost),
            ("http://a", Url),
            ("a:80", UnexpectedPort),
            ("[::1]:80", UnexpectedPort),
            ("a,b", InvalidHost),
        ] {
            assert_eq!(host.parse::<Host>(), Err(error), "{host}");
        }
    }
}
