//! The gateway of a `dev` cluster, its tokens, and the variables that point E2B's SDKs at it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Error, anyhow};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::{Client, text, v1};
use sandkeeper_daemons::gateway::OPEN_SIGNUP_WARNING;
use sandkeeper_pki::files;
use sandkeeper_redaction::shell_word;
use sandkeeper_setup::kept_token::{kept_token, replaced_token};
use sandkeeper_transport::http::get_status;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::https;
use super::layout::Layout;
use super::ports::is_free;
use super::program::Program;
use super::ready::once_upgraded;

/// The name of the process, of its log and of its directory.
pub const NAME: &str = "gateway";
/// The offsets of the ports from the base port.
const HTTP_OFFSET: u16 = 3;
const SSH_OFFSET: u16 = 4;
const DNS_OFFSET: u16 = 5;
/// The file in the cluster's directory that a shell sources to use the gateway.
const ENV_FILE: &str = "gateway.env";
/// The files in the gateway's directory with its own token, and with the one for its callers.
const OWN_TOKEN: &str = "token";
const API_KEY: &str = "api-key";
/// The grants of both tokens.
const GRANTS: [v1::Grant; 4] =
    [v1::Grant::HostNetwork, v1::Grant::HostPorts, v1::Grant::Process, v1::Grant::Devices];
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

fn address(layout: &Layout) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, layout.nodes[0].api.port() + HTTP_OFFSET).into()
}

fn dns_address(layout: &Layout) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, layout.nodes[0].api.port() + DNS_OFFSET).into()
}

/// `None`: SSH is off.
fn ssh_address(layout: &Layout) -> Option<SocketAddr> {
    let default = (Ipv4Addr::LOCALHOST, layout.nodes[0].api.port() + SSH_OFFSET).into();
    layout.args.ssh.ssh_template.as_ref().map(|_| layout.args.ssh.ssh_listen.unwrap_or(default))
}

/// Browsers and curl resolve every name below `localhost` to loopback.
fn domain(layout: &Layout) -> String {
    format!("{}:{}", if layout.args.https { https::DOMAIN } else { "localhost" }, address(layout).port())
}

fn url(layout: &Layout) -> String {
    format!("{}://{}", if layout.args.https { "https" } else { "http" }, address(layout))
}

fn dir(layout: &Layout) -> PathBuf {
    layout.root().join(NAME)
}

/// The gateway's process.
pub fn program(layout: &Layout) -> Program {
    let mut program = Program::new(layout.root(), NAME, "gateway");
    program.pass_settings_with("--config");
    // In a shell that has loaded `client.env`, only flags override the admin's variables.
    program.arg("--servers", layout.servers().join(","));
    program.arg("--token-file", dir(layout).join(OWN_TOKEN).display());
    if layout.security.is_secure() {
        program.arg("--ca-file", layout.security.ca_file().display());
    }
    program.set("listen", address(layout));
    program.set("domain", domain(layout));
    program.set("dns_listen", dns_address(layout));
    program.set("allow_public_traffic", true);
    program.set("shutdown_timeout", "0s");
    if layout.args.https {
        program.set("https_cert_file", dir(layout).join(files::CERTIFICATE).display());
        program.set("https_key_file", dir(layout).join(files::KEY).display());
    }
    let mut ssh = layout.args.ssh.clone();
    ssh.ssh_listen = ssh_address(layout);
    program.set_all(ssh.settings());
    program.set_all(layout.args.judge0.settings());
    layout.with_logs_and_traces(program)
}

/// Checks the ports, creates the tokens that are missing, and writes [`ENV_FILE`]. Returns the token for callers.
pub async fn prepare(layout: &Layout, admin: &Client) -> Result<String, CliError> {
    let ports = [address(layout), dns_address(layout)].into_iter().chain(ssh_address(layout));
    if let Some(port) = ports.map(|address| address.port()).find(|port| !is_free(*port)) {
        return Err(anyhow!(
            "its port {port} is in use; stop the process that listens on it, or choose another --base-port"
        )
        .into());
    }
    token(layout, admin, OWN_TOKEN, "dev-gateway", v1::Role::Gateway).await?;
    let api_key = token(layout, admin, API_KEY, "dev-api-key", v1::Role::Operator).await?;
    if layout.args.https {
        https::prepare(&dir(layout)).map_err(Error::new)?;
        if !matches!(timeout(PROBE_TIMEOUT, lookup_host(format!("api.{}", domain(layout)))).await, Ok(Ok(_)))
        {
            note(format!(
                "warning: this machine does not resolve *.{}, so only browsers and curl can use the host names of \
                 sandboxes; install libnss-myhostname, or use systemd-resolved",
                https::DOMAIN
            ));
        }
    }
    files::write(layout.root(), ENV_FILE, &exports(layout, &api_key, "")).map_err(Error::new)?;
    Ok(api_key)
}

async fn token(
    layout: &Layout,
    admin: &Client,
    file: &str,
    name: &str,
    role: v1::Role,
) -> Result<String, CliError> {
    let grants = GRANTS.map(i32::from).to_vec();
    let request =
        v1::CreateTokenRequest { name: name.to_owned(), role: role.into(), grants, ..Default::default() };
    let dir = dir(layout);
    if !layout.args.agent.device_kinds.is_empty() && once_upgraded(|| lacks_devices(admin, name)).await? {
        note(format!("Replacing the token {name}, which lacks the grant `devices`."));
        return once_upgraded(|| replaced_token(admin, &dir, file, request.clone())).await;
    }
    once_upgraded(|| kept_token(admin, &dir, file, request.clone())).await
}

/// Whether an earlier release has created the token of this name, without the grant for devices.
async fn lacks_devices(admin: &Client, name: &str) -> Result<bool, CliError> {
    let tokens = admin.list_tokens(v1::ReadOptions::default()).await?.tokens;
    Ok(tokens
        .iter()
        .any(|token| token.name == name && token.grants().all(|grant| grant != v1::Grant::Devices)))
}

/// Returns when the gateway serves. With HTTPS, it rejects the probe with an error status.
pub async fn until_ready(layout: &Layout) {
    while !matches!(timeout(PROBE_TIMEOUT, get_status(address(layout), "/healthz")).await, Ok(Ok(_))) {
        sleep(POLL_INTERVAL).await;
    }
}

/// The command line reads none of the variables for E2B.
fn exports(layout: &Layout, api_key: &str, indent: &str) -> String {
    let variables = [
        ("E2B_API_KEY", text::to_e2b_key(api_key)),
        ("E2B_API_URL", url(layout)),
        ("E2B_SANDBOX_URL", url(layout)),
        ("E2B_VOLUME_API_URL", url(layout)),
        ("E2B_DOMAIN", domain(layout)),
    ];
    let trust = layout.args.https.then(|| https::variables(&dir(layout))).into_iter().flatten();
    let line =
        |(name, value): (&str, String)| [indent, "export ", name, "=", &shell_word(&value), "\n"].concat();
    variables.into_iter().chain(trust).map(line).collect()
}

/// The gateway's part of the banner, with an empty line at its end.
pub fn banner(layout: &Layout, api_key: &str, program: &str, has_templates: bool) -> String {
    let image = if layout.has_images() { " --image python:3" } else { "" };
    let base = if layout.has_images() { "install base" } else { "create base -- :pause" };
    let (also, create) = if has_templates {
        ("", String::new())
    } else {
        (" and create their default template", format!("  {program} template {base}\n"))
    };
    format!(
        "Console and HTTP API: {}/\nToken: {api_key}\n\n\
         For E2B's SDKs, set these variables (also in {}){also}:\n\
         {}{create}\n{}",
        url(layout),
        layout.root().join(ENV_FILE).display(),
        exports(layout, api_key, "  "),
        ssh_banner(layout, program, image).unwrap_or_default(),
    )
}

fn ssh_banner(layout: &Layout, program: &str, image: &str) -> Option<String> {
    let v1::TemplateRef { namespace, name } = layout.args.ssh.ssh_template.as_ref()?;
    let address = ssh_address(layout)?;
    let namespace = if namespace == "default" { String::new() } else { format!(" -n {namespace}") };
    // Agents that run images have volumes. A virtual machine needs one to be saved.
    let home = if image.is_empty() { "" } else { " --home" };
    let add_key = if layout.args.ssh.has_open_signup() {
        String::new()
    } else {
        format!("  {program} ssh-key add ~/.ssh/id_ed25519.pub\n")
    };
    let is_public = layout.args.ssh.has_open_signup() && !address.ip().to_canonical().is_loopback();
    let warning = if is_public { format!("Warning: {OPEN_SIGNUP_WARNING}.\n") } else { String::new() };
    let host = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
    Some(format!(
        "For a box of your own, create the template and log in:\n  \
         {program} template create {name}{namespace}{image}{home} --warm-min 1 -- :pause\n\
         {add_key}  ssh -p {} {host}\n{warning}\n",
        address.port()
    ))
}
