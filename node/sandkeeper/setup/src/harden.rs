//! `setup --harden`: the cluster's part, and the report. A machine's own part is in its settings.

use std::path::Path;

use anyhow::ensure;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, v1, versions};

use crate::choices::{Choices, Role};
use crate::{cluster, credentials};

const DEFAULT_CPU_MILLIS: u64 = 1000;
const DEFAULT_MEMORY_BYTES: u64 = 1 << 30;

/// Whether the cluster that this machine has just joined is hardened. It asks with the machine's own certificate.
pub async fn is_inherited(choices: &Choices) -> Result<bool, CliError> {
    let client = cluster::client(Path::new(credentials::tls_dir(choices)), choices.join.clone())?;
    Ok(client.get_protection().await?.hardened == Some(true))
}

/// Fails if the agent's further settings need what hardening takes away.
pub fn check(choices: &Choices) -> anyhow::Result<()> {
    let has_userns = choices.hardened && choices.site.agent_flag("userns") != Some(false);
    ensure!(
        !(has_userns && choices.site.agent_flag("allow_save_memory") == Some(true)),
        "allow_save_memory needs the host's root, which a hardened machine does not give to containers; remove that \
         setting, or exempt this machine with --harden=false"
    );
    Ok(())
}

/// Hardens the cluster, and returns a line for each change.
pub async fn cluster(admin: &Client) -> Result<Vec<&'static str>, CliError> {
    let mut lines = default_quota(admin).await?;
    if admin.has_version(versions::PROTECTION).await? {
        record(admin).await?;
        lines.push(
            "cluster hardening on: machines that join are hardened too, unless they pass --harden=false.",
        );
    }
    Ok(lines)
}

/// Records that the cluster is hardened, if an earlier release has hardened it. That left only this machine's choice and the
/// rule in the default quota, which a machine that merely joined with --harden does not add.
pub async fn adopt(choices: &Choices, admin: &Client) -> Result<(), CliError> {
    if !choices.hardened
        || !admin.has_version(versions::PROTECTION).await?
        || admin.get_protection().await?.hardened.is_some()
    {
        return Ok(());
    }
    if default_rules(admin).await?.stop_on_expiry == Some(true) {
        record(admin).await?;
    }
    Ok(())
}

async fn record(admin: &Client) -> Result<(), CliError> {
    admin.set_protection(v1::SetProtectionRequest { hardened: Some(true), ..Default::default() }).await?;
    Ok(())
}

async fn default_rules(admin: &Client) -> Result<v1::SandboxRules, CliError> {
    let quota = admin.get_quota("", v1::ReadOptions::default()).await?.default_quota;
    Ok(quota.and_then(|quota| quota.rules).unwrap_or_default())
}

/// Adds the rules that the default quota lacks, and returns a line for each.
async fn default_quota(admin: &Client) -> Result<Vec<&'static str>, CliError> {
    let old = default_rules(admin).await?;
    let old_defaults = old.defaults.unwrap_or_default();
    let old_max = old.max.unwrap_or_default();
    let mut defaults = v1::SandboxAmounts::default();
    let mut lines = Vec::new();
    if old_defaults.cpu_millis.or(old_max.cpu_millis).is_none() {
        defaults.cpu_millis = Some(DEFAULT_CPU_MILLIS);
        lines.push(if old.cpu_overcommit_millis.is_some() {
            "quota --default-cpu 1: a sandbox without --cpu gets one CPU, and reserves a share of it on its agent."
        } else {
            "quota --default-cpu 1: a sandbox without --cpu gets one CPU, and reserves it on its agent."
        });
    }
    if old_defaults.memory_bytes.or(old_max.memory_bytes).is_none() {
        defaults.memory_bytes = Some(DEFAULT_MEMORY_BYTES);
        lines.push("quota --default-memory 1GiB: a sandbox or build that needs more must set --memory.");
    }
    if old.stop_on_expiry != Some(true) {
        lines.push("quota --on-expiry stop: a quota's lifetime stops a sandbox with a home, which then keeps its storage.");
    }
    if !lines.is_empty() {
        let rules =
            v1::SandboxRules { defaults: Some(defaults), stop_on_expiry: Some(true), ..Default::default() };
        admin
            .set_quota(v1::SetQuotaRequest { default_quota: true, rules: Some(rules), ..Default::default() })
            .await?;
    }
    Ok(lines)
}

/// Describes the hardening settings and their restrictions. `of_cluster` is from [`cluster()`].
pub fn report(choices: &Choices, of_cluster: &[&str]) -> String {
    let mut lines = vec!["This machine is hardened:"];
    if choices.role.has_agent() {
        lines.push(
            "userns: root in a container is not the host's root. This rules out --save-memory for containers, and ports \
             below 1024 with host networking.",
        );
        lines.push(
            "publish_address 127.0.0.1: other machines reach the ports of sandboxes only through a gateway.",
        );
    }
    if choices.role != Role::Worker {
        lines.push("activity_needs_grants: reading commands and output needs the grants that exec needs.");
    }
    lines.extend(of_cluster);
    lines.join("\n  ")
}
