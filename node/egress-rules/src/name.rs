//! Host names in one normal form, so that rules, DNS, TLS and HTTP agree on what a name is.

use std::fmt;
use std::str::FromStr;

const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// A host name in lower case, without a final dot. It is never an IP address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

impl Name {
    /// The text of the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_top_level(&self) -> bool {
        !self.0.contains('.')
    }

    /// Whether this name is below `domain`, at any depth.
    pub(crate) fn is_below(&self, domain: &Self) -> bool {
        self.0.strip_suffix(&domain.0).is_some_and(|rest| rest.ends_with('.'))
    }
}

impl FromStr for Name {
    /// Continues a sentence about the text.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix('.').unwrap_or(text);
        if !name.is_ascii() {
            return Err("is not ASCII; write an international name in Punycode (xn--…)");
        }
        if name.len() > MAX_NAME_BYTES {
            return Err("is longer than 253 characters");
        }
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return Err("has characters other than letters, digits, '-', '_' and '.'");
        }
        if name.split('.').any(|label| label.is_empty() || label.len() > MAX_LABEL_BYTES) {
            return Err("has an empty label, or one of more than 63 characters");
        }
        // Resolvers read names such as 10.1 and 0x7f.0x1 as addresses.
        if name.rsplit('.').next().is_some_and(|last| last.starts_with(|first: char| first.is_ascii_digit()))
        {
            return Err("is neither a host name nor a valid address");
        }
        Ok(Self(name.to_ascii_lowercase()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The parts of `HOST[:PORT]`. The host is not checked yet.
pub(crate) struct Authority<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: Option<u16>,
}

/// Splits `HOST[:PORT]`. The error continues a sentence about the text.
pub(crate) fn split_port(text: &str) -> Result<Authority<'_>, &'static str> {
    if text.contains('/') {
        return Err("is not a valid network, and a name has no scheme or path");
    }
    let Some((host, port)) = text.split_once(':') else { return Ok(Authority { host: text, port: None }) };
    if host.parse::<std::net::Ipv4Addr>().is_ok() {
        return Err("is an address with a port; only names can have one");
    }
    let port = port.parse().ok().filter(|port| *port > 0).ok_or("has a port that is not from 1 to 65535")?;
    Ok(Authority { host, port: Some(port) })
}
