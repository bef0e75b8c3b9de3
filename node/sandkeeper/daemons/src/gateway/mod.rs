//! `sandkeeper gateway`: serves HTTP and SSH to users, and calls the control nodes for them.

mod args;
mod judge0;
mod rotation;
mod ssh;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use nix::sys::resource::{Resource, getrlimit};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::token_file::TokenFile;
use sandkeeper_cli_base::{parse, roles, text_file};
use sandkeeper_client::{Client, Code, v1};
use sandkeeper_gateway::{Config, DnsListener, Gateway, Monitor, SigningKey, SshListener};
use sandkeeper_pki::CertificateInfo;
use sandkeeper_telemetry::endpoint::Endpoint;
use sandkeeper_transport::tls::HttpsCertificate;
use tokio::time::sleep;

use self::args::DnsListen;
pub use self::args::{GatewayArgs, domain};
pub use self::judge0::Judge0Args;
pub use self::ssh::{SshArgs, SshSettings};
use crate::reload::{Loaded, Reload};
use crate::service;
use crate::settings::{self, Origins};

const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7603);
const DEFAULT_DNS_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7605);
/// It outlasts a restart or a short loss of quorum, and is below the request timeout of E2B's SDKs, which is 60 s.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(45);
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest secret in `--signing-key-file`, and the largest such file.
const MIN_SECRET_CHARS: usize = 32;
const MAX_SECRET_BYTES: u64 = 64 * 1024;
/// The deadline of each attempt to reach the cluster at the start, and the pause after it.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(3);
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// For a gateway that offers SSH signup beyond loopback.
pub const OPEN_SIGNUP_WARNING: &str = "anybody who reaches the SSH port can run programs in a box; unless the cluster is \
    secured and the template has an image, they can take over its machines";
const HOW_TO_AUTHENTICATE: &str = "create a token with `sandkeeper token create gateway --role gateway > gateway.token`, \
    and pass it with --token-file";

/// Runs a gateway until it receives a signal.
pub async fn run(mut args: GatewayArgs, mut globals: Globals) -> Result<(), CliError> {
    let reload = Reload::listen(args.config.as_deref())?;
    // A reload must start from the flags alone, or the file's earlier values would override its new ones.
    let given_args = args.clone();
    let given_globals = globals.clone();
    let origins = read_settings(&mut args, &mut globals)?;
    let (client, key) = credentials(&args, &globals, &origins)?;
    let certificate = certificate(&args, &origins)?;
    let mut config = Config::default();
    config.domain.clone_from(&args.domain);
    config.https = certificate.is_some() || args.behind_tls_proxy == Some(true);
    config.allow_public_traffic = args.allow_public_traffic == Some(true);
    config.preview_connections = args.preview_connections;
    config.max_requests = args.max_requests;
    config.max_body_memory = args.max_body_memory;
    config.e2b_queue_timeout = args.e2b_queue_timeout;
    config.shutdown_timeout = args.shutdown_timeout.unwrap_or(DEFAULT_SHUTDOWN_TIMEOUT);
    config.judge0 = args.judge0.config(&origins)?;
    let ssh = args.ssh.config(&origins)?;
    let traces = args.service.traces.resolve(&origins)?;
    let stop = service::start(&args.service)?;
    args.audit.start(&args.service)?;
    config.open_files = getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft);
    let read = move || Ok(((), read_again(given_args.clone(), given_globals.clone())?));
    let _reloads = reload.spawn(loaded(&args, &globals, origins), &[], read, drop);

    // All ports are bound before the wait for the cluster, so that one in use is reported at once.
    let address = args.listen.unwrap_or(DEFAULT_LISTEN);
    let listener = sandkeeper_transport::bind(address).await.map_err(|error| {
        anyhow!("cannot listen on {address}: {error}; choose another address with --listen")
    })?;
    let address = listener.local_addr()?;
    let host = nix::unistd::gethostname().unwrap_or_default();
    traces.start("gateway", &format!("{}:{}", host.display(), address.port()))?;
    if !config.https && !address.ip().to_canonical().is_loopback() {
        tracing::warn!(
            %address,
            "serving plain HTTP beyond loopback, so others on the network can read tokens; set --https-cert-file, \
             or --behind-tls-proxy"
        );
    }
    let dns = bind_dns(args.dns_listen).await?;
    let ssh = bind_ssh(ssh).await?;
    if let Some(server) = client.servers().find(|server| globals.credentials.exposes_token(server)) {
        tracing::warn!(server, "tokens are sent to the control nodes without TLS; set --ca-file");
    }
    let derived_key = args.signing_key_file.is_none().then(|| key.clone());
    let gateway = Gateway::new(config.clone(), client.clone(), key);
    let client_certificate = globals.credentials.cert_file.clone();
    let _endpoint =
        serve_metrics(args.listen_metrics, &gateway, certificate.clone(), client_certificate).await?;
    let Some(identity) = stop.run_until_cancelled(authenticate(&client)).await else { return Ok(()) };
    let identity = identity?;
    let token_file = TokenFile::new(globals.credentials.token_file.as_deref(), &client, &identity);
    let rotations = rotation::follow(gateway.clone(), derived_key, token_file);
    let Some(_rotations) = stop.run_until_cancelled(rotations).await else { return Ok(()) };

    let url = format!("{}://{address}", if certificate.is_some() { "https" } else { "http" });
    tracing::info!(url, domain = config.domain.as_deref(), identity = identity.name, "the gateway is ready");
    if let Some(dns) = dns {
        dns.spawn(&gateway);
    }
    if let Some(ssh) = ssh {
        ssh.spawn(&gateway);
    }
    gateway.serve(listener, certificate, stop.cancelled()).await;
    client.close_tasks().await;
    Ok(())
}

async fn serve_metrics(
    address: Option<SocketAddr>,
    gateway: &Gateway,
    https_certificate: Option<HttpsCertificate>,
    client_certificate: Option<PathBuf>,
) -> Result<Option<Endpoint>, CliError> {
    let Some(address) = address else { return Ok(None) };
    // The client reloads this file when it changes.
    let expiry = move || {
        let file = client_certificate.as_deref().filter(|file| file.is_file())?;
        let pem = text_file::read(file, MAX_SECRET_BYTES).ok()?;
        CertificateInfo::from_pem(&pem).ok().map(|info| info.not_after)
    };
    let started = Endpoint::start(address, Monitor::new(gateway.clone(), https_certificate, expiry)).await;
    let advice = "choose another address with --listen-metrics";
    Ok(Some(started.map_err(|error| anyhow!("cannot listen on {address}: {error}; {advice}"))?))
}

/// The default address may be in use, so that a second gateway on one machine needs no setting for it.
async fn bind_dns(setting: Option<DnsListen>) -> Result<Option<DnsListener>, CliError> {
    const ADVICE: &str = "set --dns-listen to another address, or to off";
    let DnsListen::At(address) = setting.unwrap_or(DnsListen::At(DEFAULT_DNS_LISTEN)) else {
        return Ok(None);
    };
    let listener = match DnsListener::bind(address).await {
        Ok(listener) => listener,
        Err(error) if setting.is_none() => {
            tracing::warn!(%address, %error, "not serving DNS; {ADVICE}");
            return Ok(None);
        }
        Err(error) => return Err(anyhow!("cannot serve DNS on {address}: {error}; {ADVICE}").into()),
    };
    let address = listener.address()?;
    if address.ip().to_canonical().is_loopback() {
        tracing::info!(%address, "serving DNS");
    } else {
        tracing::warn!(%address, "serving DNS beyond loopback; anybody who reaches it can look up sandboxes");
    }
    Ok(Some(listener))
}

async fn bind_ssh(settings: Option<SshSettings>) -> Result<Option<SshListener>, CliError> {
    let Some(SshSettings { address, config }) = settings else { return Ok(None) };
    let open_signup = config.signup_quota.is_some();
    let listener = SshListener::bind(address, config).await.map_err(|error| {
        anyhow!("cannot serve SSH on {address}: {error}; choose another address with --ssh-listen")
    })?;
    let address = listener.address()?;
    tracing::info!(%address, open_signup, "serving SSH");
    if open_signup && !address.ip().to_canonical().is_loopback() {
        tracing::warn!(%address, "{OPEN_SIGNUP_WARNING}");
    }
    Ok(Some(listener))
}

/// Fills what no flag or variable has set from the settings file.
fn read_settings(args: &mut GatewayArgs, globals: &mut Globals) -> Result<Origins, CliError> {
    let mut servers: Vec<_> = globals.servers.drain(..).map(Some).collect();
    let mut from_file = Credentials::default();
    let origins = settings::read(args.config.take().as_deref(), |file| {
        args.fill_from(file);
        file.list(&mut servers, "servers", parse::address);
        file.value(&mut globals.server_order, "server_order", parse::choice);
        file.value(&mut globals.deadline, "deadline", parse::duration);
        let mut tls = None;
        file.boolean(&mut tls, "tls");
        from_file.tls = tls.unwrap_or_default();
        file.path(&mut from_file.ca_file, "ca_file");
        file.path(&mut from_file.token_file, "token_file");
        file.path(&mut from_file.cert_file, "cert_file");
        file.path(&mut from_file.key_file, "key_file");
    })?;
    globals.servers = servers.into_iter().flatten().collect();
    globals.credentials.fall_back_to(from_file);
    Ok(origins)
}

/// Reads and checks the settings for a reload.
fn read_again(mut args: GatewayArgs, mut globals: Globals) -> Result<Loaded, CliError> {
    let origins = read_settings(&mut args, &mut globals)?;
    certificate(&args, &origins)?;
    args.service.traces.resolve(&origins)?;
    // A pipe cannot be read a second time.
    if !secret_files(&args, &globals).any(|(_, path)| text_file::is_stream(path)) {
        credentials(&args, &globals, &origins)?;
        args.ssh.config(&origins)?;
        args.judge0.config(&origins)?;
    }
    Ok(loaded(&args, &globals, origins))
}

fn loaded(args: &GatewayArgs, globals: &Globals, origins: Origins) -> Loaded {
    let mut loaded = Loaded::new(args.service.clone(), origins);
    // The token file is reloaded without a signal.
    for (key, path) in secret_files(args, globals).filter(|(key, _)| *key != "token_file") {
        loaded.track_file(key, path);
    }
    loaded
}

/// The files that are read at the start. Each may be a pipe.
fn secret_files<'a>(
    args: &'a GatewayArgs,
    globals: &'a Globals,
) -> impl Iterator<Item = (&'static str, &'a Path)> {
    let files = [
        ("token_file", &globals.credentials.token_file),
        ("signing_key_file", &args.signing_key_file),
        ("ssh_host_key_file", &args.ssh.ssh_host_key_file),
        ("judge0_languages_file", &args.judge0.judge0_languages_file),
    ];
    files.into_iter().filter_map(|(key, path)| Some((key, path.as_deref()?)))
}

/// The client with the gateway's own credentials, and the signing key.
fn credentials(
    args: &GatewayArgs,
    globals: &Globals,
    origins: &Origins,
) -> Result<(Client, SigningKey), CliError> {
    let mut credentials = globals.credentials.clone();
    if !credentials.authenticates() {
        return Err(CliError::Usage(format!("the gateway has no credentials; {HOW_TO_AUTHENTICATE}")));
    }
    let token = credentials.load_token()?;
    let builder = globals.client_builder().deadline(globals.deadline.unwrap_or(DEFAULT_DEADLINE));
    let client = credentials.apply(builder)?.build()?;
    let secret = match (&args.signing_key_file, token) {
        (Some(path), _) => read_secret(path),
        (None, Some(token)) => Ok(token),
        (None, None) => Err("a gateway that has a certificate and no token needs this file".to_owned()),
    };
    let secret = secret.map_err(|problem| {
        let advice =
            "create one with `head -c 32 /dev/urandom | base64 > signing.key`, and give it to all gateways";
        origins.error("signing_key_file", format!("{problem}; {advice}"))
    })?;
    Ok((client, SigningKey::from_secret(secret.trim().as_bytes())))
}

fn read_secret(path: &Path) -> Result<String, String> {
    let secret = text_file::read(path, MAX_SECRET_BYTES).map_err(|error| format!("{error:#}"))?;
    if secret.trim().len() < MIN_SECRET_CHARS {
        return Err(format!("{} has fewer than {MIN_SECRET_CHARS} characters", path.display()));
    }
    Ok(secret)
}

fn certificate(args: &GatewayArgs, origins: &Origins) -> Result<Option<HttpsCertificate>, CliError> {
    match (&args.https_cert_file, &args.https_key_file) {
        (Some(certificate), Some(key)) => {
            Ok(Some(HttpsCertificate::load(certificate, key).context("cannot load the HTTPS certificate")?))
        }
        (Some(_), None) => {
            Err(origins.error("https_cert_file", "the certificate has no key; set --https-key-file"))
        }
        (None, Some(_)) => {
            Err(origins.error("https_key_file", "the key has no certificate; set --https-cert-file"))
        }
        (None, None) => Ok(None),
    }
}

/// Waits for the cluster, and checks that the gateway's credentials have the role `gateway`. A stronger role is refused,
/// because the process that faces the network must not hold it.
async fn authenticate(client: &Client) -> Result<v1::WhoAmIResponse, CliError> {
    let client = client.with_deadline(ATTEMPT_DEADLINE);
    loop {
        let error = match client.who_am_i().await {
            Ok(identity) if identity.role() == v1::Role::Gateway => return Ok(identity),
            Ok(identity) => {
                return Err(CliError::Failed(anyhow!(
                    "the {} {} has the role {}, but a gateway runs only with the role gateway; {HOW_TO_AUTHENTICATE}",
                    identity.credential,
                    identity.name,
                    roles::role(identity.role())
                )));
            }
            Err(error) => error,
        };
        match error.code() {
            Some(Code::Unauthenticated) if !error.known_reason().is_tls_mismatch() => {
                return Err(anyhow!(
                    "the cluster rejects the gateway's credentials: {error}; {HOW_TO_AUTHENTICATE}"
                )
                .into());
            }
            Some(Code::Unauthenticated | Code::PermissionDenied) => return Err(error.into()),
            _ => tracing::warn!(%error, "waiting for the cluster"),
        }
        sleep(ATTEMPT_PAUSE).await;
    }
}

/// Where a gateway serves HTTP.
pub struct Listener {
    pub address: SocketAddr,
    /// The file of its HTTPS certificate.
    pub certificate: Option<PathBuf>,
}

/// Checks the settings without starting a gateway. Blocks.
pub fn check_settings(mut args: GatewayArgs, globals: &mut Globals) -> Result<Listener, CliError> {
    read_again(args.clone(), globals.clone())?;
    read_settings(&mut args, globals)?;
    Ok(Listener { address: args.listen.unwrap_or(DEFAULT_LISTEN), certificate: args.https_cert_file })
}
