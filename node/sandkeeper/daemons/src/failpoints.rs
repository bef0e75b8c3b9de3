//! Fault injection for builds with the feature `planted-bugs`, which a release build cannot have.

use anyhow::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_failpoints::{Bug, VARIABLE, plant};

/// Enables the bug that the environment names, and logs it.
pub fn from_environment() -> Result<(), CliError> {
    let Ok(name) = std::env::var(VARIABLE) else {
        tracing::warn!("this build supports fault injection ({VARIABLE}); do not use it in production");
        return Ok(());
    };
    let bug = plant(name.parse::<Bug>().with_context(|| format!("{VARIABLE} does not name a known bug"))?);
    tracing::error!(bug = bug.name(), "THIS PROCESS IS BROKEN ON PURPOSE ({VARIABLE}): {}", bug.what());
    Ok(())
}
