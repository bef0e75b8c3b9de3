//! `dev --cpu-overcommit` and `--memory-overcommit`: the ratios of the default quota, and the slots that they need.

use clap::Args;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, parse};
use sandkeeper_client::{Client, v1};
use sandkeeper_commands::namespace::ratios::{IN_FULL, Ratios};
use serde::{Deserialize, Serialize};

use super::ready::once_upgraded;

/// The ratios in thousandths.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overcommit {
    /// Let sandboxes reserve their CPU limit divided by this ratio, from 1 to 1000
    ///
    /// This sets the ratio of the default quota, which applies to each namespace without a quota of its own. The default
    /// of --slots is multiplied by the larger of the two ratios. Both are remembered in --data-dir [default: 1, or
    /// unchanged]
    #[arg(long, value_name = "RATIO", value_parser = parse::ratio, conflicts_with = "demo")]
    cpu_overcommit: Option<u32>,
    /// Like --cpu-overcommit, for memory. A sandbox may be evicted while it uses more than it reserves [default: 1, or
    /// unchanged]
    #[arg(long, value_name = "RATIO", value_parser = parse::ratio, conflicts_with = "demo")]
    memory_overcommit: Option<u32>,
}

impl Overcommit {
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Takes each ratio that is not set from an earlier run.
    pub fn or(self, earlier: Self) -> Self {
        Self {
            cpu_overcommit: self.cpu_overcommit.or(earlier.cpu_overcommit),
            memory_overcommit: self.memory_overcommit.or(earlier.memory_overcommit),
        }
    }

    /// Multiplies a number of slots by the larger ratio.
    pub fn scale(self, slots: u64) -> u64 {
        let larger = self.cpu_overcommit.max(self.memory_overcommit).unwrap_or(IN_FULL);
        (slots * u64::from(larger)).div_ceil(IN_FULL.into())
    }

    /// Changes the ratios that are set in the default quota. The rest of it stays as `quota set` has left it.
    pub async fn apply(self, admin: &Client) -> Result<(), CliError> {
        if self.is_unset() {
            return Ok(());
        }
        let rules = v1::SandboxRules {
            cpu_overcommit_millis: self.cpu_overcommit,
            memory_overcommit_millis: self.memory_overcommit,
            ..Default::default()
        };
        let request = &v1::SetQuotaRequest { default_quota: true, rules: Some(rules), ..Default::default() };
        once_upgraded(|| async move { admin.set_quota(request.clone()).await.map_err(CliError::from) })
            .await?;
        Ok(())
    }
}

/// The banner's paragraph, with an empty line at its end. It shows what the cluster has stored, whoever has set it.
pub async fn banner(admin: &Client) -> String {
    // A cluster from an earlier release may not have quotas yet.
    let found = admin.get_quota("", v1::ReadOptions::default()).await.ok();
    let ratios = found.and_then(|found| Ratios::if_overcommitted(&found.default_quota?));
    ratios.map_or_else(String::new, |Ratios { cpu, memory }| {
        format!(
            "The default quota has overcommit ratios of {} for CPU and {} for memory.\n\n",
            human::ratio(cpu),
            human::ratio(memory)
        )
    })
}
