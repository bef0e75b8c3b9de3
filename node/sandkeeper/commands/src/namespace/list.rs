//! `sandkeeper namespace`.

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

use super::view;

/// List the namespaces in use
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper namespace list")]
pub struct NamespaceArgs {
    #[command(subcommand)]
    command: NamespaceCommand,
}

#[derive(Debug, Subcommand)]
enum NamespaceCommand {
    /// List namespaces, with their quotas and their waiting sandboxes
    ///
    /// A namespace is listed while it has a resource, a token, an SSH key, a policy or a quota. Credentials with a
    /// namespace see only that one.
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  sandkeeper namespace list\n  \
        sandkeeper namespace list -o json | jq -r .namespaces[].name")]
    List,
}

/// Runs the subcommand.
pub async fn run(args: &NamespaceArgs, context: &Context) -> Result<(), CliError> {
    let NamespaceCommand::List = args.command;
    let request = v1::ListNamespacesRequest { read: Some(context.read()), ..Default::default() };
    let listed = context.client.list_namespaces(request).await?;
    context.output.response(&listed, |listed| view::namespaces(&listed.namespaces))
}
