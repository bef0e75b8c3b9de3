//! `sandkeeper egress`, and the named secrets that egress rules use.

mod authority;
mod log;
mod policy;
pub mod secret;
mod secrets_key;

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;

/// Show what a sandbox has tried to reach, and manage the egress policies of namespaces
///
/// A sandbox's own rules come from --egress-allow, --egress-deny and --egress-header of `create`, `run`, `template` and
/// `update`. A connection must pass both those rules and the policy of the sandbox's namespace.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper egress log web --refused\n  \
    sandkeeper egress policy set -n agents --egress-allow pypi.org,files.pythonhosted.org")]
pub struct EgressCommandArgs {
    #[command(subcommand)]
    command: EgressCommand,
}

#[derive(Debug, Subcommand)]
enum EgressCommand {
    #[command(alias = "logs")]
    Log(log::LogArgs),
    #[command(alias = "policies")]
    Policy(policy::PolicyArgs),
    Authority(authority::AuthorityArgs),
}

/// Runs the subcommand.
pub async fn run(args: EgressCommandArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        EgressCommand::Log(args) => log::run(&args, context).await,
        EgressCommand::Authority(args) => authority::run(args, context).await,
        EgressCommand::Policy(args) => policy::run(args, context).await,
    }
}
