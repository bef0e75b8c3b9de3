//! `sandkeeper egress authority`.

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::v1;
use sandkeeper_pki::CertificateInfo;

/// The most sandboxes that a row names.
const MAX_NAMED: usize = 5;

/// List and rotate the certificate authorities with which agents decrypt requests
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper egress authority rotate\n  sandkeeper egress authority list")]
pub struct AuthorityArgs {
    #[command(subcommand)]
    command: AuthorityCommand,
}

#[derive(Debug, Subcommand)]
enum AuthorityCommand {
    /// List the current authority, and earlier ones with the sandboxes that still trust them
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper egress authority list -o json")]
    List,
    /// Create a new authority
    ///
    /// Sandboxes that boot from now on trust only the new one, and warm instances are replaced. Running and suspended
    /// sandboxes keep working with theirs, which is deleted when the last of them is reset, stopped or terminated.
    #[command(after_help = "Examples:\n  sandkeeper egress authority rotate")]
    Rotate,
}

/// Runs the subcommand.
pub async fn run(args: AuthorityArgs, context: &Context) -> Result<(), CliError> {
    if matches!(args.command, AuthorityCommand::Rotate) {
        context.client.rotate_egress_authority().await?;
    }
    context.output.response(&context.client.list_egress_authorities().await?, |found| {
        if found.authorities.is_empty() {
            return "No sandbox has needed an authority yet.".to_owned();
        }
        output::table(&["AUTHORITY", "STATE", "TRUSTED BY"], found.authorities.iter().map(row))
    })
}

fn row(authority: &v1::EgressAuthority) -> Vec<String> {
    let name = CertificateInfo::from_pem(&authority.certificate)
        .map_or_else(|error| error.to_string(), |info| info.subject);
    let named = authority.sandboxes[..authority.sandboxes.len().min(MAX_NAMED)].join(", ");
    let (state, trusted_by) = match authority.sandbox_count.saturating_sub(MAX_NAMED as u64) {
        _ if authority.current => ("current", "sandboxes that boot now".to_owned()),
        0 => ("replaced", named),
        more => ("replaced", format!("{named} and {more} more")),
    };
    vec![name, state.to_owned(), trusted_by]
}
