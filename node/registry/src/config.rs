//! Settings for access to registries.

use std::path::PathBuf;
use std::str::FromStr;

use sandkeeper_image_format::name::canonical_host;
use url::Url;

/// Settings for access to registries.
#[derive(Clone, Debug, Default)]
pub struct RegistryConfig {
    /// A Docker config file with credentials. `None`: the file of `docker login`, and `REGISTRY_AUTH_FILE`.
    pub credentials: Option<PathBuf>,
    /// Registries (`host` or `host:port`) that use plain HTTP. Loopback registries need not be listed.
    pub plain_http: Vec<String>,
    /// Mirrors, in the order in which they are tried.
    pub mirrors: Vec<Mirror>,
}

/// A registry that is tried before another one. It is written `REGISTRY=[SCHEME://]HOST[:PORT][/PREFIX]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The mirrored registry, as image names have it.
    pub(crate) origin: String,
    /// `None`: chosen as for any registry.
    pub(crate) scheme: Option<&'static str>,
    /// `host` or `host:port`.
    pub(crate) host: String,
    /// What precedes the name of each repository. It is empty or ends with a slash.
    pub(crate) prefix: String,
}

/// The text is not a valid [`Mirror`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}; write a mirror as REGISTRY=[http://]HOST[:PORT][/PREFIX], such as docker.io=mirror.example.com"
)]
pub struct InvalidMirror(&'static str);

impl FromStr for Mirror {
    type Err = InvalidMirror;

    fn from_str(text: &str) -> Result<Self, InvalidMirror> {
        let (origin, mirror) = text.split_once('=').ok_or(InvalidMirror("the `=` is missing"))?;
        let origin = origin.trim();
        let mirror = mirror.trim();
        // Image names have the same rule: without a dot or a port, the first part is a user of Docker Hub.
        if !is_authority(origin) || !(origin.contains(['.', ':']) || origin == "localhost") {
            return Err(InvalidMirror("the registry is not a host as image names have it"));
        }
        let (scheme, rest) = match mirror.split_once("://") {
            None => (None, mirror),
            Some(("http", rest)) => (Some("http"), rest),
            Some(("https", rest)) => (Some("https"), rest),
            Some(_) => return Err(InvalidMirror("the scheme is neither http nor https")),
        };
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        if host.contains('@') {
            return Err(InvalidMirror("a mirror's credentials belong in the Docker config file"));
        }
        if !is_authority(host) {
            return Err(InvalidMirror("the mirror's host or port is invalid"));
        }
        // containerd's configuration writes the API's root before the prefix.
        let mut parts = path.split('/').filter(|part| !part.is_empty()).peekable();
        parts.next_if_eq(&"v2");
        let mut prefix = String::new();
        for part in parts {
            let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
            if !part.starts_with(is_plain) || !part.chars().all(|c| is_plain(c) || "._-".contains(c)) {
                return Err(InvalidMirror("the prefix is not a repository name"));
            }
            prefix.extend([part, "/"]);
        }
        Ok(Self { origin: canonical_host(origin), scheme, host: host.to_owned(), prefix })
    }
}

/// Whether `text` is exactly `host` or `host:port`.
fn is_authority(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c))
        && !text.ends_with(':')
        && Url::parse(&format!("https://{text}")).is_ok_and(|url| url.port() != Some(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_has_a_scheme_a_host_and_a_prefix() {
        for (text, expected) in [
            ("docker.io=mirror.test", ("docker.io", None, "mirror.test", "")),
            (" index.docker.io = https://mirror.test/ ", ("docker.io", Some("https"), "mirror.test", "")),
            ("a.test:5000=http://[::1]:80/hub/x", ("a.test:5000", Some("http"), "[::1]:80", "hub/x/")),
            ("A.test=mirror.test/v2/hub", ("a.test", None, "mirror.test", "hub/")),
        ] {
            let Mirror { origin, scheme, host, prefix } = text.parse().unwrap();
            assert_eq!((&*origin, scheme, &*host, &*prefix), expected);
        }
    }

    #[test]
    fn an_invalid_mirror_is_rejected_with_the_reason() {
        for (text, reason) in [
            ("https://mirror.test", "`=` is missing"),
            ("=mirror.test", "the registry is not"),
            ("docker=mirror.test", "the registry is not"),
            ("https://a.test=mirror.test", "the registry is not"),
            ("a.test=", "host or port"),
            ("a.test=mirror.test:70000", "host or port"),
            ("a.test=mirror.test?x", "host or port"),
            ("a.test=ftp://mirror.test", "scheme"),
            ("a.test=me:secret@mirror.test", "credentials"),
            ("a.test=mirror.test/../x", "prefix"),
        ] {
            let error = text.parse::<Mirror>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
