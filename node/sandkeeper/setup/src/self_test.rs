//! The tests of `doctor` and `setup` that need a process of their own: for a user namespace, or for a service's variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, anyhow};
use clap::Args;
use sandkeeper_agent::internal::self_test;
pub use sandkeeper_agent::internal::self_test::Failure;
use sandkeeper_agent::{AgentConfig, OciConfig, RuntimeConfig, rootless};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, Confidential, ParseError};
use sandkeeper_cli_base::{human, output};
use sandkeeper_daemons::{agent, settings};
use sandkeeper_store::{Store, StoreUrl};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::runtime::Runtime;

/// The only argument of the child process.
pub const ARGUMENT: &str = "shim-self-test";
/// Has its [`Request`].
const VARIABLE: &str = "SANDKEEPER_SELF_TEST";
/// How long a test may take. The child then has as long again to clean up.
const LIMIT: Duration = Duration::from_mins(1);

/// A test of a container with a network.
#[derive(Deserialize, Serialize)]
pub struct ContainerTest {
    /// The agent's settings file. `None`: the defaults of `dev`.
    pub settings: Option<PathBuf>,
    /// Whether to set up egress too.
    pub has_egress: bool,
    pub download: Download,
}

/// What the container downloads. By default it contacts only this host.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
pub struct Download {
    /// Also download this URL in the test container, which tests DNS, the firewall, the proxy and TLS
    #[arg(long, value_parser = Confidential(web_url))]
    pub url: Option<String>,
    /// With --url: HTTP proxy, as for `dev` [default: that of the installed agent]
    #[arg(long, env = "SANDKEEPER_PROXY", value_name = "URL", value_parser = Confidential(agent::proxy), hide_env_values = true)]
    proxy: Option<String>,
    /// With --url: PEM file with private certificate authorities, as for `dev` [default: those of the installed agent]
    #[arg(long, value_name = "FILE", value_parser = parse::path(), requires = "url")]
    trust_ca: Option<PathBuf>,
}

fn web_url(text: &str) -> Result<String, ParseError> {
    if text.starts_with("http://") || text.starts_with("https://") {
        return Ok(text.to_owned());
    }
    Err("expected a URL that starts with http:// or https://".into())
}

#[derive(Deserialize, Serialize)]
enum Request {
    Container(ContainerTest),
    Store { url: String, has_backups: bool },
}

/// Starts a container, and removes it.
pub async fn container(test: ContainerTest) -> Result<(), Failure> {
    let asked = ask(&Request::Container(test), BTreeMap::new()).await;
    asked.map_err(|error| Failure::Container(format!("{error:#}")))?
}

/// Writes to a store, with these credentials and settings in place of the shell's.
pub async fn store(
    url: &StoreUrl,
    has_backups: bool,
    variables: BTreeMap<String, String>,
) -> anyhow::Result<()> {
    ask(&Request::Store { url: url.to_string(), has_backups }, variables).await
}

async fn ask<T: DeserializeOwned>(
    request: &Request,
    variables: BTreeMap<String, String>,
) -> anyhow::Result<T> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("sandkeeper").arg(ARGUMENT).env(VARIABLE, serde_json::to_string(request)?);
    for (name, _) in env::vars_os() {
        if ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    if matches!(request, Request::Store { .. }) {
        // The service has only what `variables` adds.
        command.env_remove("SSL_CERT_FILE").env_remove("SSL_CERT_DIR");
    }
    // After Ctrl-C, it still cleans up.
    command.envs(variables).stdin(Stdio::null()).process_group(0);
    let output = tokio::time::timeout(2 * LIMIT, command.output()).await;
    let output = output.map_err(|_| anyhow!("timed out after {}", human::duration(2 * LIMIT)))??;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        let printed = String::from_utf8_lossy(&output.stderr);
        match printed.trim().trim_start_matches("error: ") {
            "" => anyhow!("the test ended with {}", output.status),
            message => anyhow!("{message}"),
        }
    })
}

/// The child process. Call this before any thread starts.
pub fn run() -> Result<(), CliError> {
    let request = serde_json::from_str(&env::var(VARIABLE).unwrap_or_default());
    let response = match request.context("this command is internal; run `sandkeeper doctor`")? {
        Request::Container(test) => serde_json::json!(run_container(test)?),
        Request::Store { url, has_backups } => {
            let check = async {
                let store = Store::open(&url.parse()?).await?;
                store.check().await?;
                if has_backups {
                    store.check_multipart().await?;
                }
                anyhow::Ok(())
            };
            Runtime::new()?.block_on(check)?;
            serde_json::Value::Null
        }
    };
    output::bytes(response.to_string().as_bytes())
}

fn run_container(test: ContainerTest) -> Result<Result<(), Failure>, CliError> {
    let mut config = match &test.settings {
        Some(file) => {
            let settings::Arguments { args, globals } = settings::arguments(file)?;
            agent::check_settings(args, &globals)?
        }
        None => AgentConfig::new(String::new(), env::temp_dir(), Vec::new()),
    };
    let oci = if let RuntimeConfig::Oci(oci) = &config.runtime { oci.clone() } else { OciConfig::default() };
    let parent = config.data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let scratch =
        tempfile::tempdir_in(parent).with_context(|| format!("cannot write to {}", parent.display()))?;
    config.data_dir = fs::canonicalize(scratch.path())?;
    config.runtime = RuntimeConfig::Oci(oci.clone());
    config.network.nat = test.has_egress;
    let Download { url, proxy, trust_ca } = test.download;
    if let Some(proxy) = proxy {
        config.network.proxy = Some(proxy.parse().map_err(CliError::Usage)?);
    }
    if let Some(file) = trust_ca {
        config.network.authorities = Some(agent::authorities::read(&file).context("--trust-ca")?);
    }
    rootless::enter(&config.data_dir, false)?;
    let runtime = Runtime::new()?;
    let tested = runtime.block_on(self_test::run(config, oci, url.filter(|_| test.has_egress), LIMIT));
    runtime.shutdown_background();
    // Without root, this is a mount point, which would keep the directory.
    let _ = rustix::mount::unmount(scratch.path().join("netns"), rustix::mount::UnmountFlags::DETACH);
    Ok(tested)
}
