//! Asks for a secret or a confirmation at the terminal.

use std::io;

use anyhow::{anyhow, ensure};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::os::terminal::TerminalMode;
use sandkeeper_cli_base::output::Pipe;

/// Linux silently cuts a line that is typed or pasted to this length, including its line break.
const MAX_TERMINAL_LINE_BYTES: usize = 4096;

/// Reads one line without showing it. `instead` names the flags that take a longer value. The caller must catch Ctrl-C,
/// so that the terminal is restored.
pub async fn ask(question: &str, instead: &'static str) -> Result<String, CliError> {
    let _hidden = TerminalMode::without_echo()?;
    Pipe::Stderr.write(format!("{question}: ")).await?;
    blocking_or_fail(move || {
        let mut line = String::new();
        io::stdin().read_line(&mut line).map_err(|error| anyhow!("cannot read the terminal: {error}"))?;
        ensure!(
            line.len() < MAX_TERMINAL_LINE_BYTES,
            "the value has reached the terminal's limit of 4 KiB for a line; use {instead}"
        );
        Ok(line)
    })
    .await
}

/// Asks a question whose default answer is no.
pub async fn confirm(question: &str) -> Result<bool, CliError> {
    Pipe::Stderr.write(format!("{question} [y/N] ")).await?;
    blocking_or_fail(|| {
        let mut line = String::new();
        io::stdin().read_line(&mut line).map_err(|error| anyhow!("cannot read the terminal: {error}"))?;
        Ok(["y", "yes"].contains(&line.trim().to_lowercase().as_str()))
    })
    .await
}
