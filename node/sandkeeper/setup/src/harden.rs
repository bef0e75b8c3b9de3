//! `setup --harden`: the cluster's part, and the report. A machine's own part is in its settings.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, v1};

use crate::choices::{Choices, Role};

const DEFAULT_CPU_MILLIS: u64 = 1000;
const DEFAULT_MEMORY_BYTES: u64 = 1 << 30;

/// Adds the rules that the default quota lacks, and returns a line for each.
pub async fn default_quota(admin: &Client) -> Result<Vec<&'static str>, CliError> {
    let quota = admin.get_quota("", v1::ReadOptions::default()).await?.default_quota;
    let old = quota.and_then(|quota| quota.rules).unwrap_or_default();
    let old_defaults = old.defaults.unwrap_or_default();
    let old_max = old.max.unwrap_or_default();
    let mut defaults = v1::SandboxAmounts::default();
    let mut lines = Vec::new();
    if old_defaults.cpu_millis.or(old_max.cpu_millis).is_none() {
        defaults.cpu_millis = Some(DEFAULT_CPU_MILLIS);
        lines.push(
            "quota --default-cpu 1: a sandbox without --cpu gets one CPU, and reserves it on its agent.",
        );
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

/// What is set, and what that rules out. `quota` is from [`default_quota`].
pub fn report(choices: &Choices, quota: &[&str]) -> String {
    let mut lines = vec!["--harden has set:"];
    if choices.role.has_agent() {
        lines.push("userns: root in a container is not the host's root. This rules out gVisor.");
        lines.push(
            "publish_address 127.0.0.1: other machines reach the ports of sandboxes only through a gateway.",
        );
    }
    if choices.role != Role::Worker {
        lines.push("activity_needs_grants: reading commands and output needs the grants that exec needs.");
    }
    lines.extend(quota);
    lines.join("\n  ")
}
