//! The settings of Judge0's API.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;
use std::time::Duration;

use sandkeeper_templates::languages::Languages;
use url::{Host, Url};

/// The settings of the routes under `/judge0`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Judge0Config {
    /// The template that runs submissions: `NAME` in the caller's namespace, or a shared `NAMESPACE/NAME`.
    pub template: String,
    /// Those that have Judge0 ids are offered.
    pub languages: Languages,
    /// Where callbacks may go. Empty: submissions with a callback are rejected.
    pub callback_hosts: Vec<CallbackHost>,
    /// Whether a submission may set `enable_network`.
    pub allow_network: bool,
    /// How long a finished submission is kept. `None`: as long as any job.
    pub retention: Option<Duration>,
}

impl Default for Judge0Config {
    fn default() -> Self {
        Self {
            template: "judge".to_owned(),
            languages: Languages::builtin(),
            callback_hosts: Vec::new(),
            allow_network: false,
            retention: None,
        }
    }
}

/// `HOST` or `HOST:PORT`. Without a port, it allows only the default port of a URL's scheme.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallbackHost {
    host: Host,
    port: Option<u16>,
}

impl CallbackHost {
    pub(crate) fn allows(&self, url: &Url) -> bool {
        let port = if self.port.is_some() { url.port_or_known_default() } else { url.port() };
        port == self.port && url.host().is_some_and(|host| host == self.host)
    }
}

impl FromStr for CallbackHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let with_port = text.rsplit_once(':').and_then(|(host, port)| Some((host, Some(port.parse().ok()?))));
        let (host, port) = with_port.unwrap_or((text, None));
        match Host::parse(host) {
            Ok(host) if !text.contains(['*', ',']) => Ok(Self { host, port: port.map(NonZeroU16::get) }),
            _ => Err("expected HOST or HOST:PORT, without a scheme, a path or a wildcard".to_owned()),
        }
    }
}

impl fmt::Display for CallbackHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callback_host_allows_one_host_and_port() {
        for (host, url, expected) in [
            ("App.test", "https://app.TEST:443/done", true),
            ("app.test", "http://app.test:8080/", false),
            ("app.test", "http://app.test@other.test/", false),
            ("app.test", "http://sub.app.test/", false),
            ("app.test:443", "https://app.test/", true),
            ("app.test:443", "http://app.test/", false),
            ("[::1]:81", "http://[0::1]:81/", true),
        ] {
            assert_eq!(
                host.parse::<CallbackHost>().unwrap().allows(&url.parse().unwrap()),
                expected,
                "{url}"
            );
        }
        for bad in ["", "*", "*.app.test", "http://app.test", "app.test/a", "app.test:0", "::1"] {
            assert!(bad.parse::<CallbackHost>().is_err(), "{bad}");
        }
    }
}
