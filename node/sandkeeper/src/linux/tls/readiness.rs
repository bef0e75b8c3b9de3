//! Finds the nodes and agents that the next step of a CA rotation would lock out.
//!
//! The check connects with a temporary certificate of the new CA, so a node that responds trusts that CA. If the check
//! itself trusts no other, the node has a certificate from it too. Agents report their roots to the nodes.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::credentials::Credentials;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::{ClientError, v1};
use sandkeeper_commands::nodes::{Survey, reason};
use sandkeeper_pki::{CertificateInfo, Profile, files};
use sandkeeper_setup::ca_directory::CaDirectory;

const IDENTITY: &str = "viewer/tls-rotate";
const LIFETIME: Duration = Duration::from_hours(1);
/// The most nodes and agents that a message names.
const MAX_NAMED: usize = 20;
const UNCHECKED: &str = "warning: the nodes and agents were not checked, because --servers is not set. Copying the \
    files locks out those that have not finished the previous step.";

/// The requirement on every node and agent: to trust the signing CA, or to have a certificate from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    Trust,
    Certificate,
}

/// Lists those that are not known to have it, one on each line. Warns of what cannot be checked.
pub(super) async fn not_ready(
    ca: &CaDirectory,
    needs: Needs,
    globals: &Globals,
) -> Result<Option<String>, CliError> {
    // The CA directory may be on a machine without a network.
    let is_optional = globals.servers.is_empty();
    if is_optional && !globals.credentials.uses_tls() {
        note(UNCHECKED);
        return Ok(None);
    }
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let (credentials, root) = enrol(ca, needs, dir.path())?;
    let context = Context::new(Globals { credentials, ..globals.clone() })?;
    let problems = match survey(&context, needs, &root).await {
        Err(CliError::Client(ClientError::Unreachable(_))) if is_optional => {
            note(UNCHECKED);
            return Ok(None);
        }
        Err(CliError::Client(error)) => vec![format!("the control nodes: {}", cause(&reason(&error)))],
        problems => problems?,
    };
    Ok(list(problems))
}

/// Writes a certificate of the signing CA to `dir`. Returns it with the fingerprint of that CA's root.
fn enrol(ca: &CaDirectory, needs: Needs, dir: &Path) -> anyhow::Result<(Credentials, String)> {
    let credentials = temporary_credentials(ca, IDENTITY, dir)?;
    let root = ca.signing_root()?;
    if needs == Needs::Certificate {
        files::write(dir, files::CA, &root)?;
    }
    Ok((credentials, CertificateInfo::from_pem(&root)?.fingerprint))
}

/// Writes a short-lived certificate of the signing CA to `dir`.
pub(super) fn temporary_credentials(
    ca: &CaDirectory,
    identity: &str,
    dir: &Path,
) -> anyhow::Result<Credentials> {
    ca.issue(&Profile::new(ca.identity(identity)?).with_lifetime(LIFETIME), Some(dir))?;
    let mut credentials = Credentials::default();
    credentials.ca_file = Some(dir.join(files::CA));
    credentials.cert_file = Some(dir.join(files::CERTIFICATE));
    credentials.key_file = Some(dir.join(files::KEY));
    Ok(credentials)
}

async fn survey(context: &Context, needs: Needs, root: &str) -> Result<Vec<String>, CliError> {
    let mut problems = Vec::new();
    for node in Survey::take(context).await?.nodes {
        problems.extend(node.result.err().map(|why| format!("node {}: {}", node.name, cause(&why.0))));
    }
    // Agents get everything from the nodes.
    if !problems.is_empty() {
        return Ok(problems);
    }
    let mut silent = Vec::new();
    for agent in context.client.list_agents(v1::ReadOptions::default()).await?.agents {
        let why = match agent.tls_roots {
            _ if !agent.connected => "it is not connected",
            Some(roots) if roots.own == root => continue,
            Some(roots) if roots.trusted.iter().all(|trusted| trusted != root) => {
                "it does not trust the new CA"
            }
            Some(_) if needs == Needs::Trust => continue,
            Some(_) => "its certificate is not from the new CA",
            None => {
                silent.push(agent.agent_id);
                continue;
            }
        };
        problems.push(format!("agent {}: {why}", agent.agent_id));
    }
    if let Some(list) = list(silent) {
        note(format!(
            "warning: these agents report no certificate; check them with `sandkeeper tls show`:\n{list}"
        ));
    }
    Ok(problems)
}

/// An error without its advice, which is about the caller's own credentials.
fn cause(error: &str) -> String {
    error.split_once("; ").map_or(error, |(cause, _)| cause).replace("a trusted CA", "the new CA")
}

pub(super) fn list(mut lines: Vec<String>) -> Option<String> {
    if lines.len() > MAX_NAMED {
        let more = lines.split_off(MAX_NAMED).len();
        lines.push(format!("and {more} more"));
    }
    (!lines.is_empty()).then(|| format!("  {}", lines.join("\n  ")))
}
