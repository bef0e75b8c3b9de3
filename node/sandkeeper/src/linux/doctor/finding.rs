//! The results of the checks, their text and the exit code.

use sandkeeper_cli_base::error::{CliError, UNAVAILABLE};
use sandkeeper_cli_base::{human, redact};
use serde::Serialize;

/// The check whose error means that the cluster is unreachable or has no quorum.
pub const QUORUM: &str = "quorum";
/// The remedy for a machine that is not hardened.
pub const HARDEN: &str = "Run `sandkeeper setup --harden` there.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// Something was not checked, or is missing but not needed.
    Note,
    Warning,
    Error,
}

#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// A stable name for scripts.
    pub check: &'static str,
    pub status: Status,
    pub message: String,
    /// Empty only if the status is `Ok`.
    pub remedy: String,
}

impl Finding {
    pub fn new(
        check: &'static str,
        status: Status,
        message: impl AsRef<str>,
        remedy: impl Into<String>,
    ) -> Self {
        // A message may quote a settings file.
        let message = redact::error(message.as_ref().trim_end_matches('.'), &[]);
        Self { check, status, message, remedy: remedy.into() }
    }

    pub fn ok(check: &'static str, message: impl AsRef<str>) -> Self {
        Self::new(check, Status::Ok, message, "")
    }

    /// Splits an error of the form `problem; remedy`. `fallback` is for one that names no remedy.
    pub fn from_error(check: &'static str, status: Status, error: &str, fallback: &str) -> Self {
        let (message, remedy) = error.split_once("; ").unwrap_or((error, fallback));
        let mut remedy = remedy.to_owned();
        if let Some(first) = remedy.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        Self::new(check, status, message, remedy)
    }
}

/// An error's message, without its prefix.
pub fn reason(error: &CliError) -> String {
    error.message().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

#[derive(Serialize)]
pub struct Report {
    errors: usize,
    warnings: usize,
    findings: Vec<Finding>,
}

impl Report {
    pub fn new(findings: Vec<Finding>) -> Self {
        let count = |status: Status| findings.iter().filter(|finding| finding.status == status).count();
        Self { errors: count(Status::Error), warnings: count(Status::Warning), findings }
    }

    pub fn exit_code(&self, strict: bool) -> u8 {
        if self.findings.iter().any(|finding| finding.check == QUORUM && finding.status == Status::Error) {
            return UNAVAILABLE;
        }
        u8::from(self.errors > 0 || (strict && self.warnings > 0))
    }

    pub fn text(&self) -> String {
        let indent = format!("\n{:22}", "");
        let mut lines = Vec::new();
        for Finding { check, status, message, remedy } in &self.findings {
            let status = match status {
                Status::Ok => "ok",
                Status::Note => "note",
                Status::Warning => "WARNING",
                Status::Error => "ERROR",
            };
            let arrow = if remedy.is_empty() { "" } else { "\n-> " };
            lines.push(format!("{status:9}{check:13}{message}{arrow}{remedy}").replace('\n', &indent));
        }
        lines.push(format!(
            "\n{}, {}.",
            human::count(self.errors, "error"),
            human::count(self.warnings, "warning")
        ));
        lines.join("\n")
    }
}
