//! The audit log setting of `server` and `gateway`.

use std::path::PathBuf;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::error::CliError;

use crate::logging;
use crate::service::ServiceArgs;
use crate::settings::SettingsFile;

const STDERR: &str = "stderr";
const OFF: &str = "off";

/// Where the audit log goes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Logging")]
pub struct AuditArgs {
    /// Where to log who used a sandbox and who was refused: stderr, off, or a file of JSON lines, such as
    /// /var/log/sandkeeper/audit.jsonl. The log level does not apply [default: stderr]
    #[arg(long, env = "SANDKEEPER_AUDIT_LOG", value_name = "FILE", hide_env_values = true)]
    audit_log: Option<PathBuf>,
}

impl AuditArgs {
    /// Takes the setting from the settings file, if it is unset.
    pub fn fill_from(&mut self, file: &mut SettingsFile) {
        file.path_or_word(&mut self.audit_log, "audit_log", &[STDERR, OFF]);
    }

    /// Starts the audit log. Logging must have started.
    pub fn start(&self, service: &ServiceArgs) -> Result<(), CliError> {
        match self.audit_log.as_deref().filter(|path| path.as_os_str() != STDERR) {
            None => logging::audit_to_stderr(service.log_format),
            Some(path) if path.as_os_str() == OFF => {}
            Some(path) => logging::audit_to_file(path).map_err(|error| {
                let advice = "set --audit-log to a file that this user may write, to stderr, or to off";
                anyhow!("cannot open the audit log {}: {error}; {advice}", path.display())
            })?,
        }
        Ok(())
    }
}
