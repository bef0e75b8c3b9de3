//! The header fields of a message of any version, in their order and with their case. Pure.

use std::net::Ipv4Addr;

use compcol::hpack::HeaderField;
use hyper::http::uri::Authority;

use sandkeeper_egress_rules::Name;

/// The limit on the head of a message, and on its trailers.
pub(super) const MAX_HEAD_BYTES: usize = 128 * 1024;
pub(super) const TOO_LARGE: &str = "the headers are too large (limit 128 KiB, or 4,096 fields)";
/// The fields that route or frame a request.
pub(super) const CRITICAL: [&str; 3] = ["host", "content-length", "transfer-encoding"];

/// A list of HTTP header fields. It has no `Debug`, because it may hold secrets.
#[derive(Default)]
pub(super) struct Fields(pub Vec<HeaderField>);

impl Fields {
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.0.iter().filter(move |field| is(&field.name, name)).map(|field| field.value.as_slice())
    }

    pub(super) fn get(&self, name: &str) -> Option<&[u8]> {
        self.values(name).next()
    }

    /// The items of a comma-separated list.
    pub(super) fn items(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.values(name).flat_map(|value| value.split(|byte| *byte == b',')).map(trim)
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.retain(|field| !is(&field.name, name));
    }

    /// Replaces all fields of a name. The first keeps its place and its case. HPACK never indexes the value.
    pub(super) fn set(&mut self, name: &str, value: &[u8]) {
        let place = self.0.iter().position(|field| is(&field.name, name)).unwrap_or(self.0.len());
        let field = HeaderField::sensitive(self.0.get(place).map_or(name.as_bytes(), |old| &old.name), value);
        self.remove(name);
        self.0.insert(place, field);
    }

    /// Removes a name from `Connection`, which tells the next hop to drop the fields that it lists.
    pub(super) fn remove_connection_option(&mut self, name: &str) {
        if self.items("connection").any(|item| is(item, name)) {
            let rest =
                self.items("connection").filter(|item| !is(item, name)).collect::<Vec<_>>().join(&b", "[..]);
            if rest.is_empty() { self.remove("connection") } else { self.set("connection", &rest) }
        }
    }

    /// Refuses bytes with which a server might find other fields than these.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let is_valid = |field: &HeaderField| {
            is_token(field.name.strip_prefix(b":").unwrap_or(&field.name))
                && !field.value.iter().any(|byte| b"\0\r\n".contains(byte))
        };
        self.0.iter().all(is_valid).then_some(()).ok_or("a header's name or value is not valid")
    }

    /// The value of `Content-Length`, which may be repeated.
    pub(super) fn length(&self) -> Result<Option<u64>, &'static str> {
        let mut lengths = self.items("content-length").map(|text| number(text, 10));
        match lengths.next() {
            None => Ok(None),
            Some(first) if first.is_some() && lengths.all(|other| other == first) => Ok(first),
            Some(_) => Err("the Content-Length is ambiguous or not valid"),
        }
    }

    /// The name of the server that a request is for. `target` is the authority of its target. `None`: it has an
    /// address, or nothing.
    pub(super) fn server_name(&self, target: Option<&[u8]>, port: u16) -> Result<Option<Name>, &'static str> {
        let mut hosts = self.values("host");
        let host = hosts.next();
        if hosts.next().is_some()
            || host.zip(target).is_some_and(|(host, target)| !host.eq_ignore_ascii_case(target))
        {
            return Err("the request names more than one host");
        }
        let Some(authority) = host.or(target) else { return Ok(None) };
        let authority = Authority::try_from(authority).map_err(|_| "the Host header is not valid")?;
        let host = authority.host();
        if authority.as_str() != host && authority.as_str() != format!("{host}:{port}") {
            return Err("the request's host has a user, or another port than its connection");
        }
        if host.parse::<Ipv4Addr>().is_ok() {
            return Ok(None);
        }
        host.parse().map(Some).map_err(|_| "the request's host is not a valid name")
    }
}

/// Compares without case.
pub(super) fn is(text: &[u8], word: &str) -> bool {
    text.eq_ignore_ascii_case(word.as_bytes())
}

pub(super) fn is_token(text: &[u8]) -> bool {
    !text.is_empty()
        && text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte))
}

/// Whether a target names no host, and has no byte that could end it.
pub(super) fn is_path(text: &[u8]) -> bool {
    text == b"*"
        || (text.starts_with(b"/") && !text.iter().any(|byte| *byte == b' ' || byte.is_ascii_control()))
}

/// Removes spaces and tabs from both ends. HTTP has no other white space.
pub(super) fn trim(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// Parses digits without a sign, up to the range of a server's signed integers.
pub(super) fn number(text: &[u8], radix: u32) -> Option<u64> {
    let text = str::from_utf8(text).ok().filter(|text| !text.starts_with(['+', '-']))?;
    i64::from_str_radix(text, radix).ok().map(i64::unsigned_abs)
}
