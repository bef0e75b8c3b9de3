//! Finds what would make the services fail, before anything is changed.

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result};
use sandkeeper_agent::UpstreamProxy;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_daemons::{agent, settings};
use sandkeeper_proto::PRODUCT_VERSION;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::choices::Choices;
use crate::facts::{Facts, has_certificate};
use crate::layout::{AGENT_TLS, LOCAL_PROGRAM, PACKAGED_PROGRAM, STORE_ENV, Service};
use crate::plan::Plan;
use crate::self_test;
use crate::site::AUTHORITIES;
use crate::systemd;

const PROXY_TIMEOUT: Duration = Duration::from_secs(10);
/// The `PATH` of a service.
const SERVICE_PATH: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Why setup cannot run here at all.
pub fn unsupported() -> Option<&'static str> {
    if !systemd::is_running() {
        return Some(
            "systemd does not run on this machine; use `sandkeeper dev` for a local cluster, or start \
             `sandkeeper server` and `sandkeeper agent` with your own service manager",
        );
    }
    (!nix::unistd::geteuid().is_root())
        .then_some("setup needs root; run it in a root shell, such as that of `sudo -s`")
}

/// Missing programs and taken ports, each with its remedy.
pub async fn problems(choices: &Choices, facts: &Facts, plan: &Plan) -> Vec<String> {
    let mut problems = Vec::new();
    if facts.has_package && env::current_exe().is_ok_and(|program| program != Path::new(PACKAGED_PROGRAM)) {
        problems.push(format!(
            "the package is installed, but this is another copy; run {PACKAGED_PROGRAM} setup"
        ));
    }
    for service in choices.role.services() {
        let unit = format!("/etc/systemd/system/{}.service", service.name);
        if facts.has_package && fs::read_to_string(&unit).is_ok_and(|text| text.contains(LOCAL_PROGRAM)) {
            problems.push(format!(
                "{unit} hides the package's unit; see \"Switch to the package\" in deploy/README.md"
            ));
        }
    }
    if !facts.has_package
        && let Ok(installed) = systemd::run(LOCAL_PROGRAM, &["-V"]).await
        && version(&installed) > version(PRODUCT_VERSION)
    {
        problems.push(format!("the installed program is newer than this one; run {LOCAL_PROGRAM} setup"));
    }
    if !has_certificate(AGENT_TLS) && choices.role.has_agent() {
        // The agent searches the service's `PATH`, not that of this shell.
        let has = |program: &str| SERVICE_PATH.iter().any(|dir| Path::new(dir).join(program).exists());
        if !has("crun") && !has("runc") {
            problems.push("the agent needs crun or runc; install the package crun".to_owned());
        }
        if !has("nft") {
            problems.push("the agent needs nft; install the package nftables".to_owned());
        }
    }
    if !choices.site.agent.is_empty() && !choices.role.has_agent() {
        problems.push("--agent-config needs a machine with an agent".to_owned());
    }
    // A service that runs already holds its own ports.
    for (service, key, address) in &plan.listeners {
        if !systemd::is_active(service).await
            && let Err(error) = sandkeeper_transport::bind(*address).await
            && error.kind() == std::io::ErrorKind::AddrInUse
        {
            let port = address.port();
            let name = service.name;
            let or = if key == "listen" { ", or set --gateway-port" } else { "" };
            problems.push(format!(
                "port {port} is in use, and {name} needs it; stop the program that `ss -ltnp` shows there{or}"
            ));
        }
    }
    problems
}

fn version(text: &str) -> Vec<u64> {
    text.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).take(3).collect()
}

/// Reads new settings from --agent-config together with the generated ones, so that a conflict stops no running agent.
pub fn agent_settings(choices: &Choices, facts: &Facts) -> Result<(), CliError> {
    if choices.site.agent.is_empty() {
        return Ok(());
    }
    let mut table = super::settings::for_service(Service::AGENT, choices, facts);
    if !choices.site.authorities.is_empty() {
        // Its file is not written yet.
        table.remove("network_ca");
    }
    let file = tempfile::Builder::new().prefix("agent-config-").tempfile()?;
    fs::write(&file, table.to_string())?;
    let settings::Arguments { args, globals } = settings::arguments(file.path())?;
    agent::check_settings(args, &globals).map(drop)
}

/// Connects to a new proxy, so that a mistake in its address cuts off no service.
pub async fn proxy(choices: &Choices, earlier: Option<&Choices>) -> Result<()> {
    let is_new = earlier.is_none_or(|earlier| earlier.site.proxy != choices.site.proxy);
    let Some(proxy) = choices.site.proxy.parse::<UpstreamProxy>().ok().filter(|_| is_new) else {
        return Ok(());
    };
    let url = proxy.to_string();
    let connecting = timeout(PROXY_TIMEOUT, TcpStream::connect(url.trim_start_matches("http://")));
    let connected = connecting.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    connected.map(drop).with_context(|| format!("cannot connect to the proxy {url} (check --proxy)"))
}

/// Writes to each bucket with the credentials, the proxy and the authorities that the control node will have.
pub async fn buckets(choices: &Choices, plan: &Plan) -> Result<()> {
    if plan.store_variables.iter().any(|(name, _)| name == "AWS_SESSION_TOKEN") {
        warning("the store's credentials have AWS_SESSION_TOKEN, so they will expire; use permanent keys");
    }
    for url in choices.stores().iter().filter(|url| url.as_directory().is_none()) {
        let trusted = tempfile::tempdir()?;
        fs::write(trusted.path().join(AUTHORITIES), &choices.site.authorities)?;
        let mut variables = choices.site.variables(trusted.path());
        variables.extend(plan.store_variables.clone());
        let has_backups = choices.backup_store == Some(url.to_string());
        self_test::store(url, has_backups, variables).await.with_context(|| {
            format!(
                "cannot use the store (check its URL, and the credentials in the environment or {STORE_ENV})"
            )
        })?;
    }
    Ok(())
}
