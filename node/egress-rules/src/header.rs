//! A header that the proxy sets in the requests to one server.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::header::HeaderName;

use crate::name::{Authority, Name, split_port};

const HTTPS_PORT: u16 = 443;
const REFERENCE: &str = "${secret:";
const BASE64: &str = "${base64:";
const MAX_HEADER_NAME_BYTES: usize = 128;
const MAX_VALUE_BYTES: usize = 8 * 1024;
const MAX_SECRET_NAME_BYTES: usize = 128;
/// Each reference can add [`MAX_VALUE_BYTES`].
const MAX_REFERENCES: usize = 2;
/// These route or frame a request.
const RESERVED: [&str; 8] =
    ["host", "connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];

/// `HOST[:PORT]=Name: value`. The value may contain `${secret:NAME}`, and may end with `${base64:TEXT}`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeaderRule {
    /// The server's exact name.
    pub host: Name,
    /// The server's port for HTTPS.
    pub port: u16,
    /// The header's name, as it was written.
    pub name: String,
    /// The header's value, with its references to secrets.
    pub value: String,
}

impl HeaderRule {
    /// The names of the secrets that the value refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        references(&self.value)
    }

    /// Whether the value ends with `${base64:TEXT}`.
    pub fn is_encoded(&self) -> bool {
        self.encoded_part().is_some()
    }

    /// What precedes `${base64:TEXT}`, and the text.
    fn encoded_part(&self) -> Option<(&str, &str)> {
        self.value.strip_suffix('}')?.split_once(BASE64)
    }

    /// The value with each reference replaced by what `secret` returns for its name.
    pub fn expand<E>(&self, mut secret: impl FnMut(&str) -> Result<String, E>) -> Result<String, E> {
        expand(&self.value, &mut secret)
    }

    /// The value that is sent: like [`Self::expand`], and with `${base64:TEXT}` encoded.
    pub fn render<E>(&self, mut secret: impl FnMut(&str) -> Result<String, E>) -> Result<String, E> {
        let (plain, text) = self.encoded_part().unwrap_or((&self.value, ""));
        let mut value = expand(plain, &mut secret)?;
        BASE64_STANDARD.encode_string(expand(text, &mut secret)?, &mut value);
        Ok(value)
    }
}

fn references(text: &str) -> impl Iterator<Item = &str> {
    text.split(REFERENCE).skip(1).filter_map(|rest| Some(rest.split_once('}')?.0))
}

fn expand<E>(text: &str, secret: &mut impl FnMut(&str) -> Result<String, E>) -> Result<String, E> {
    let mut parts = text.split(REFERENCE);
    let mut value = parts.next().unwrap_or_default().to_owned();
    for (name, rest) in parts.filter_map(|part| part.split_once('}')) {
        value += &secret(name)?;
        value += rest;
    }
    Ok(value)
}

impl FromStr for HeaderRule {
    /// A message for users. It never quotes the value, which may be a credential.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "a header rule has the form 'HOST=Name: value', such as 'api.example.com=Authorization: Bearer ${secret:KEY}'";
        if text.chars().any(char::is_control) {
            return Err("a header rule cannot contain a line break or another control character".to_owned());
        }
        // Without a host, the first `=` may be in the value, and an error would quote what precedes it.
        let (server, header) =
            text.split_once('=').filter(|(server, _)| !server.contains(' ')).ok_or(FORM)?;
        let (name, value) = header.split_once(':').ok_or(FORM)?;
        let (host, port) = server_of(server).map_err(|problem| format!("the host {server:?} {problem}"))?;
        let name = name.trim();
        let value = value.trim();
        let parsed = HeaderName::from_str(name).ok().filter(|_| name.len() <= MAX_HEADER_NAME_BYTES);
        let parsed = parsed.ok_or_else(|| format!("the header for {host} has no valid name; {FORM}"))?;
        if RESERVED.contains(&parsed.as_str()) || parsed.as_str().starts_with("proxy-") {
            return Err(format!("the header {name} cannot be set, because it controls the connection"));
        }
        if value.is_empty() || value.len() > MAX_VALUE_BYTES {
            return Err(format!("the value of {name} must have from 1 to {MAX_VALUE_BYTES} bytes"));
        }
        let rule = Self { host, port, name: name.to_owned(), value: value.to_owned() };
        let (plain, text) = rule.encoded_part().unwrap_or((value, ""));
        if plain.contains(BASE64) || text.matches("${").count() != text.matches('}').count() {
            return Err(format!("the value of {name} must end with the `}}` that closes `{BASE64}`"));
        }
        // A mistyped reference would otherwise be sent as plain text.
        if [plain, text].iter().any(|part| references(part).count() != part.matches("${").count()) {
            return Err(format!("the value of {name} has a `${{` that does not begin `${{secret:NAME}}`"));
        }
        if rule.secrets().count() > MAX_REFERENCES {
            return Err(format!("the value of {name} refers to more than {MAX_REFERENCES} secrets"));
        }
        rule.secrets().try_for_each(check_secret_name)?;
        Ok(rule)
    }
}

fn server_of(text: &str) -> Result<(Name, u16), &'static str> {
    if text.contains('*') {
        return Err("has a wildcard, but a header needs an exact name");
    }
    let Authority { host, port } = split_port(text)?;
    let host: Name = host.parse()?;
    if host.is_top_level() {
        return Err("is not a fully qualified name");
    }
    if port == Some(80) {
        return Err("has the port of plain HTTP, but headers are sent only over TLS");
    }
    Ok((host, port.unwrap_or(HTTPS_PORT)))
}

impl fmt::Display for HeaderRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = if self.port == HTTPS_PORT { String::new() } else { format!(":{}", self.port) };
        write!(f, "{}{port}={}: {}", self.host, self.name, self.value)
    }
}

/// Checks the name of a secret. The error is a message for users.
pub fn check_secret_name(name: &str) -> Result<(), String> {
    let is_valid = name.len() <= MAX_SECRET_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "the name of a secret has up to {MAX_SECRET_NAME_BYTES} letters, digits, '_', '-' and '.', and does not \
             begin with '-' or '.'"
        )
    })
}

/// Checks that a secret can be part of a header. The error is a message for users.
pub fn check_secret_value(value: &str) -> Result<(), String> {
    if value.is_empty() || value.len() > MAX_VALUE_BYTES {
        return Err(format!("a secret must have from 1 to {MAX_VALUE_BYTES} bytes, but has {}", value.len()));
    }
    if value.chars().any(char::is_control) {
        return Err("a secret cannot contain a line break or another control character, because it is sent in a header".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_expanded_once() {
        let rule: HeaderRule = "API.test:443= X-Key:a=${secret:A}:${secret:b.2}} ".parse().unwrap();
        assert_eq!(rule.to_string(), "api.test=X-Key: a=${secret:A}:${secret:b.2}}");
        let expanded = rule.expand(|name| Ok::<_, ()>(format!("${{secret:{name}{name}}}")));
        assert_eq!(expanded.unwrap(), "a=${secret:AA}:${secret:b.2b.2}}");
    }

    /// The credentials are the example of RFC 7617.
    #[test]
    fn only_the_rule_decides_what_is_encoded() {
        let render = |value: &str, secret: &str| {
            let rule: HeaderRule = format!("a.test=A: {value}").parse().unwrap();
            rule.render(|_| Ok::<_, ()>(secret.to_owned())).unwrap()
        };
        assert_eq!(
            render("Basic ${base64:Aladdin:${secret:A}}", "open sesame"),
            "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
        );
        assert_eq!(render("${secret:A}", "${base64:x}"), "${base64:x}");
    }

    #[test]
    fn a_malformed_rule_is_explained_without_its_value() {
        for (text, says) in [
            ("api.test=A: hunter2\r\nB: c", "line break"),
            ("Authorization: Bearer hunter2==", "has the form"),
            ("api.test=hunter2", "has the form"),
            ("*.api.test=A: hunter2", "exact name"),
            ("api.test:80=A: hunter2", "only over TLS"),
            ("api.test=Bearer hunter2: x", "no valid name"),
            ("api.test=Host: hunter2", "controls the connection"),
            ("api.test=A: ", "from 1 to"),
            ("api.test=A: hunter2${secret:A", "does not begin"),
            ("api.test=A: ${base64:hunter2", "must end with"),
            ("api.test=A: ${base64:hunter2:${secret:A}", "must end with"),
            ("api.test=A: ${base64:hunter2} {x}", "must end with"),
            ("api.test=A: ${base64:a}${secret:A}", "does not begin"),
            ("api.test=A: ${base64:${base64:hunter2}}", "does not begin"),
            ("api.test=A: ${KEY}", "does not begin"),
            ("api.test=A: ${secret:}", "name of a secret"),
        ] {
            let error = text.parse::<HeaderRule>().unwrap_err();
            assert!(error.contains(says) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn fuzz_header_rules() {
        let samples = [
            "api.test=Authorization: Bearer ${secret:KEY}",
            "a.test=A: Basic ${base64:u:${secret:a}}",
            "A.test.:8443= X:${secret:a}=${secret:b.2}}",
        ];
        test_fuzz::fuzz_text!("header rules", samples, |text: &str| {
            let Ok(rule) = text.parse::<HeaderRule>() else { return false };
            assert_eq!(rule.to_string().parse().as_ref(), Ok(&rule));
            assert_eq!(rule.expand(|name| Ok::<_, ()>(format!("${{secret:{name}}}"))).unwrap(), rule.value);
            hyper::header::HeaderValue::from_bytes(rule.value.as_bytes()).unwrap();
            true
        });
    }
}
