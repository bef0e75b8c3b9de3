//! Explains the errors of a control node that predates a command.

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::versions::{BOXES, EGRESS_NAMES, SECURITY, TASKS, TEMPLATES, VOLUMES};
use sandkeeper_client::{ClientError, Code};

/// Replaces the bare UNIMPLEMENTED of a node that predates `command`.
pub fn explain_unimplemented(command: &str, error: CliError) -> CliError {
    explain(command, VOLUMES, error)
}

/// Like [`explain_unimplemented`], for `suspend` and `resume`.
pub fn explain_no_suspend(command: &str, error: CliError) -> CliError {
    explain(command, TEMPLATES, error)
}

/// Like [`explain_unimplemented`], for a command that calls `AccessService`.
pub fn explain_no_access_service(command: &str, error: CliError) -> CliError {
    explain(command, SECURITY, error)
}

/// Like [`explain_unimplemented`], for a command about the processes, ports or statistics of a sandbox.
pub fn explain_no_tasks(command: &str, error: CliError) -> CliError {
    explain(command, TASKS, error)
}

/// Like [`explain_unimplemented`], for `sandkeeper template`.
pub fn explain_no_templates(error: CliError) -> CliError {
    explain("template", TEMPLATES, error)
}

/// Like [`explain_unimplemented`], for `sandkeeper ssh-key`.
pub fn explain_no_ssh_keys(error: CliError) -> CliError {
    explain("ssh-key", BOXES, error)
}

/// Like [`explain_unimplemented`], for `sandkeeper egress` and `sandkeeper secret`.
pub fn explain_no_egress(command: &str, error: CliError) -> CliError {
    explain(command, EGRESS_NAMES, error)
}

fn explain(command: &str, version: u64, error: CliError) -> CliError {
    match error {
        CliError::Client(ClientError::Refused(refusal)) if refusal.code == Code::Unimplemented => {
            CliError::Failed(anyhow!(
                "the server at {} does not support `sandkeeper {command}`, which needs cluster version {version}; \
                 upgrade every control node, and check that this is an API port (--listen-api)",
                refusal.server
            ))
        }
        other => other,
    }
}
