//! `sandkeeper tls rotate all`: the three steps of a rotation, with the copying and the waiting between them.
//!
//! The CA directory records the progress, and every step can be repeated, so another run completes an interrupted one.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{note, warning, with_progress};
use sandkeeper_client::{Client, v1};
use sandkeeper_commands::access::key_holders::KeyHolders;
use sandkeeper_pki::files;
use sandkeeper_setup::ca_directory::CaDirectory;
use tempfile::TempDir;
use tokio::time::sleep;

use super::readiness::{Needs, list, not_ready, temporary_credentials};

const IDENTITY: &str = "admin/tls-rotate";
/// How long the agents may take to renew. Each asks once a minute.
const RENEWAL_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A client with a certificate of the CA that signs. The caller's own would stop working at the last step.
struct Admin {
    client: Client,
    _files: TempDir,
}

impl Admin {
    fn new(dir: &Path, globals: &Globals) -> Result<Self, CliError> {
        let files = tempfile::tempdir().context("cannot create a temporary directory")?;
        let credentials = temporary_credentials(&CaDirectory::open(dir)?, IDENTITY, files.path())?;
        Ok(Self { client: Context::new(Globals { credentials, ..globals.clone() })?.client, _files: files })
    }
}

/// Returns the TLS directories that it has updated. `force`: agents that lack the new CA are locked out.
pub(super) async fn run(dir: &Path, mut globals: Globals, force: bool) -> Result<Vec<PathBuf>, CliError> {
    let admin = Admin::new(dir, &globals)?;
    let holders = KeyHolders::find(&admin.client).await?;
    globals.servers = holders.addresses();
    if !force {
        require_agents(&admin.client).await?;
    }

    note("Trusting the new CA on every control node");
    let ca = CaDirectory::open(dir)?;
    if !ca.is_switched() {
        ca.trust_next()?;
    }
    ca.cross_sign()?;
    let both = files::read(dir, files::CA).map_err(anyhow::Error::new)?;
    holders.install(&v1::InstallKeysRequest { ca: both, ..Default::default() }).await?;

    // Nobody has to trust the new root first, because the old one has certified it.
    note("Signing with the new CA");
    ca.switch_issuer()?;
    let ca = CaDirectory::open(dir)?;
    let request = v1::InstallKeysRequest {
        issuer_certificate: ca.issuer().certificate_pem().to_owned(),
        issuer_key: ca.issuer().key_pem(),
        ..Default::default()
    };
    holders.install(&request).await?;
    note("Waiting for the nodes and agents to renew their certificates, which takes about a minute");
    with_progress("waiting", wait_for_renewals(&ca, &globals, force)).await?;

    note("Dropping the old CA");
    let admin = Admin::new(dir, &globals)?;
    let request = v1::InstallKeysRequest { ca: ca.signing_root()?, ..Default::default() };
    KeyHolders::find(&admin.client).await?.install(&request).await?;
    let updated = ca.retire_previous()?;
    if let Err(error) = sandkeeper_setup::refresh_now().await {
        warning(&format!(
            "this machine's admin has no new certificate yet: {error:#}; run `sandkeeper setup`"
        ));
    }
    Ok(updated)
}

async fn require_agents(client: &Client) -> Result<(), CliError> {
    let agents = client.list_agents(v1::ReadOptions::default()).await?.agents;
    let lost = agents.into_iter().filter(|agent| agent.status() == v1::AgentStatus::Lost);
    let Some(list) = list(lost.map(|agent| agent.agent_id).collect()) else { return Ok(()) };
    Err(anyhow!(
        "cannot rotate the CA, because these agents are lost and would be locked out:\n{list}\nStart or remove them. With \
         --force, they must join again."
    )
    .into())
}

async fn wait_for_renewals(ca: &CaDirectory, globals: &Globals, force: bool) -> Result<(), CliError> {
    let began = Instant::now();
    while let Some(list) = not_ready(ca, Needs::Certificate, globals).await? {
        if began.elapsed() > RENEWAL_TIMEOUT {
            let problem = format!(
                "after {}, these still depend on the old CA:\n{list}",
                human::duration(RENEWAL_TIMEOUT)
            );
            if force {
                warning(&problem);
                break;
            }
            return Err(anyhow!(
                "{problem}\nThe cluster keeps working with both CAs. Start or remove what is off, and repeat this command. \
                 --force locks them out."
            )
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn next_steps(dir: &Path) -> String {
    format!(
        "The cluster has a new CA. Now:\n  \
         1. Save {0} again, and run `sandkeeper tls confirm-saved` with the saved copy. `doctor` fails until then.\n  \
         2. Replace join tokens, and the client certificates that are not below {0}. Setup renews its own within a minute.\n  \
         3. Give clients the new {0}/ca.crt. Their old one works until the next rotation.",
        dir.display()
    )
}
