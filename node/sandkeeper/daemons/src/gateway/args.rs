//! The flags, environment variables and file keys of `sandkeeper gateway`.

use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::parse::{self, ParseError};

use super::judge0::Judge0Args;
use super::ssh::{SshArgs, pool_size};
use crate::audit::AuditArgs;
use crate::service::ServiceArgs;
use crate::settings::SettingsFile;

/// The longest domain. A DNS name has 253 characters, and a sandbox's label with its dot takes up to 64.
const MAX_DOMAIN: usize = 189;

/// Run a gateway, which serves E2B's SDKs, REST, judge jobs, previews, the console and SSH
///
/// A gateway keeps no state, so any number of them can serve one cluster. It demands a token from its callers, also in
/// front of an open cluster. It needs a token or a client certificate of its own, with the role `gateway`.
///
/// Settings are taken from flags, then `SANDKEEPER_*` variables, then the settings file, then defaults. The file is
/// TOML. Its keys are the long flag names with `_` in place of `-`; --token and --log-format have no keys.
/// `servers` and `judge0_callback_hosts` are lists.
///
/// --deadline is how long a request waits for a cluster or an agent that does not respond. It defaults to 45s here.
///
/// SIGHUP reads the file again. It applies `log_level`, and logs the changes that need a restart.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper token create gateway --role gateway > gateway.token\n  \
    sandkeeper gateway --token-file gateway.token --domain localhost:7603\n  \
    sandkeeper gateway --token-file gateway.token --ssh-template box --idle-timeout 10m\n  \
    sandkeeper gateway --servers node-1:7600,node-2:7600,node-3:7600 --ca-file ca.crt \\\n      \
    --token-file gateway.token --listen 0.0.0.0:443 --domain sandboxes.example.com \\\n      \
    --https-cert-file fullchain.pem --https-key-file privkey.pem")]
pub struct GatewayArgs {
    /// Settings file, or - for standard input
    #[arg(long, env = "SANDKEEPER_CONFIG", value_name = "FILE", hide_env_values = true)]
    pub(super) config: Option<PathBuf>,
    /// Address to listen on for HTTP or HTTPS [default: 127.0.0.1:7603]
    #[arg(long, env = "SANDKEEPER_LISTEN", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen: Option<SocketAddr>,
    /// Address to serve /metrics, /healthz and /readyz on, such as 127.0.0.1:7607. It has no authentication [default:
    /// none]
    #[arg(long, env = "SANDKEEPER_LISTEN_METRICS", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen_metrics: Option<SocketAddr>,
    /// Serve each port of a sandbox at PORT-ID.DOMAIN. Add :PORT if clients need one to reach the gateway
    #[arg(long, env = "SANDKEEPER_DOMAIN", value_parser = domain, hide_env_values = true)]
    pub(super) domain: Option<String>,
    /// Address to answer DNS queries on, over UDP and TCP, or `off`. DNS has no authentication [default: 127.0.0.1:7605]
    #[arg(long, env = "SANDKEEPER_DNS_LISTEN", value_name = "IP:PORT", value_parser = dns_listen, hide_env_values = true)]
    pub(super) dns_listen: Option<DnsListen>,
    /// Connections that previews may hold to the sandboxes of one namespace; one sandbox gets three quarters [default: 1536]
    #[arg(long, env = "SANDKEEPER_PREVIEW_CONNECTIONS", value_name = "COUNT", value_parser = connections, hide_env_values = true)]
    pub(super) preview_connections: Option<NonZeroU16>,
    /// Open requests and preview connections. One namespace gets up to 7/16 of them [default: 10000]
    #[arg(long, env = "SANDKEEPER_MAX_REQUESTS", value_name = "COUNT", value_parser = pool_size, hide_env_values = true)]
    pub(super) max_requests: Option<NonZeroU32>,
    /// Memory for request bodies and collected command output. One namespace gets up to 7/16 of it [default: 160MiB]
    #[arg(long, env = "SANDKEEPER_MAX_BODY_MEMORY", value_name = "SIZE", value_parser = body_memory, hide_env_values = true)]
    pub(super) max_body_memory: Option<NonZeroU64>,
    /// How long a create or resume through E2B's API waits for capacity and quota, at most 1h. Keep it below the SDKs'
    /// request timeout of 60s. With 0s, it is rejected at once [default: 50s]
    #[arg(long, env = "SANDKEEPER_E2B_QUEUE_TIMEOUT", value_name = "DURATION", value_parser = queue_timeout, hide_env_values = true)]
    pub(super) e2b_queue_timeout: Option<Duration>,
    /// How long a stopping gateway goes on serving, so that streams, SSH sessions and waits can finish [default: 30s]
    #[arg(long, env = "SANDKEEPER_SHUTDOWN_TIMEOUT", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) shutdown_timeout: Option<Duration>,

    /// Serve HTTPS with the certificate and intermediates in this PEM file, which is reloaded when it changes
    #[arg(long, env = "SANDKEEPER_HTTPS_CERT_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub(super) https_cert_file: Option<PathBuf>,
    /// PEM file with the private key of --https-cert-file
    #[arg(long, env = "SANDKEEPER_HTTPS_KEY_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub(super) https_key_file: Option<PathBuf>,
    /// A proxy in front of the gateway terminates TLS, so that clients use https:// URLs
    #[arg(
        long,
        env = "SANDKEEPER_BEHIND_TLS_PROXY",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "BOOL",
        value_parser = parse::boolean,
        hide_env_values = true
    )]
    pub(super) behind_tls_proxy: Option<bool>,
    /// Let creates through E2B's API make all ports of a sandbox public, with allow_public_traffic
    #[arg(
        long,
        env = "SANDKEEPER_ALLOW_PUBLIC_TRAFFIC",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "BOOL",
        value_parser = parse::boolean,
        hide_env_values = true
    )]
    pub(super) allow_public_traffic: Option<bool>,
    /// File with a secret of at least 32 characters, which signs the tokens for sandboxes, previews and volumes. All
    /// gateways need the same one [default: the gateway's token]
    #[arg(long, env = "SANDKEEPER_SIGNING_KEY_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub(super) signing_key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) ssh: SshArgs,
    #[command(flatten)]
    pub(super) judge0: Judge0Args,
    #[command(flatten)]
    pub(super) audit: AuditArgs,
    #[command(flatten)]
    pub(super) service: ServiceArgs,
}

impl GatewayArgs {
    /// Fills the settings that no flag or variable has set.
    pub(super) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.value(&mut self.listen, "listen", parse::listen_address);
        file.value(&mut self.listen_metrics, "listen_metrics", parse::listen_address);
        file.value(&mut self.domain, "domain", domain);
        file.value(&mut self.dns_listen, "dns_listen", dns_listen);
        file.value(&mut self.preview_connections, "preview_connections", connections);
        file.value(&mut self.max_requests, "max_requests", pool_size);
        file.value(&mut self.max_body_memory, "max_body_memory", body_memory);
        file.value(&mut self.e2b_queue_timeout, "e2b_queue_timeout", queue_timeout);
        file.value(&mut self.shutdown_timeout, "shutdown_timeout", parse::duration);
        file.path(&mut self.https_cert_file, "https_cert_file");
        file.path(&mut self.https_key_file, "https_key_file");
        file.boolean(&mut self.behind_tls_proxy, "behind_tls_proxy");
        file.boolean(&mut self.allow_public_traffic, "allow_public_traffic");
        file.path(&mut self.signing_key_file, "signing_key_file");
        self.ssh.fill_from(file);
        self.judge0.fill_from(file);
        self.audit.fill_from(file);
        self.service.fill_from(file);
    }
}

/// Where the DNS server listens.
#[derive(Clone, Copy, Debug)]
pub(super) enum DnsListen {
    Off,
    At(SocketAddr),
}

fn queue_timeout(text: &str) -> Result<Duration, ParseError> {
    let timeout = parse::duration(text)?;
    if timeout > Duration::from_hours(1) {
        Err(format!("`{text}` is too long; use at most 1h").into())
    } else {
        Ok(timeout)
    }
}

fn dns_listen(text: &str) -> Result<DnsListen, ParseError> {
    if text == "off" { Ok(DnsListen::Off) } else { parse::listen_address(text).map(DnsListen::At) }
}

fn connections(text: &str) -> Result<NonZeroU16, ParseError> {
    parse::typed(text, "a number from 1 to 65535")
}

/// A namespace's share must hold the largest body.
fn body_memory(text: &str) -> Result<NonZeroU64, ParseError> {
    NonZeroU64::new(parse::size(text)?)
        .filter(|bytes| (8 << 20..=1 << 40).contains(&bytes.get()))
        .ok_or_else(|| "must be from 8MiB to 1TiB".into())
}

/// Parses `NAME` or `NAME:PORT`, and returns it in lower case and without a final dot.
pub fn domain(text: &str) -> Result<String, ParseError> {
    let text = text.trim().to_ascii_lowercase();
    let (name, port) = text.split_once(':').map_or((&*text, None), |(name, port)| (name, Some(port)));
    let name = name.strip_suffix('.').unwrap_or(name);
    if name.parse::<IpAddr>().is_ok() {
        return Err("an IP address has no subdomains; use a DNS name, such as localhost:7603".into());
    }
    let is_name = name.len() <= MAX_DOMAIN && name.split('.').all(parse::is_dns_label);
    match port.map(str::parse::<u16>) {
        None if is_name => Ok(name.to_owned()),
        Some(Ok(port @ 1..)) if is_name => Ok(format!("{name}:{port}")),
        _ => Err(format!(
            "expected a DNS name of at most {MAX_DOMAIN} characters and an optional port, without a scheme or a \
             wildcard, such as sandboxes.example.com or localhost:7603"
        ).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_a_name_with_an_optional_port() {
        assert_eq!(domain("Sandboxes.Example.com.").unwrap(), "sandboxes.example.com");
        assert_eq!(domain("localhost:7603").unwrap(), "localhost:7603");
        for bad in [
            "",
            "https://example.com",
            "*.example.com",
            "a..b",
            "-a.b",
            "a:0",
            "a:65536",
            "10.0.0.1:80",
            "a/b",
        ] {
            assert!(domain(bad).is_err(), "{bad}");
        }
    }
}
