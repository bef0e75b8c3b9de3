//! `sandkeeper completion`.

use clap::{Args, Command};
use clap_complete::{Shell, generate};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;

/// Print a shell completion script
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  source <(sandkeeper completion bash)\n  \
    sandkeeper completion zsh > ~/.zfunc/_sandkeeper")]
pub struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Prints the completion script for `command`.
pub fn run(args: &CompletionArgs, mut command: Command) -> Result<(), CliError> {
    let mut script = Vec::new();
    generate(args.shell, &mut command, "sandkeeper", &mut script);
    output::bytes(&script)
}
