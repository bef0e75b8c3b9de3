//! `sandkeeper namespace`.

use clap::{ArgGroup, Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

use super::view;

/// List the namespaces in use, and make them private
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper namespace list\n  sandkeeper namespace set eng --private")]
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
    /// Make a namespace private or shared
    ///
    /// In a private namespace, a user reaches only the sandboxes, volumes, snapshots, jobs and SSH keys that they own, and
    /// those without an owner. Templates, images, builds and named secrets stay shared. Only admins can change this.
    #[command(group = ArgGroup::new("privacy").required(true))]
    #[command(
        after_help = "Examples:\n  sandkeeper namespace set eng --private\n  sandkeeper namespace set eng --shared"
    )]
    Set {
        /// The namespace. It need not be in use yet
        name: String,
        /// Users reach only what they own
        #[arg(long, group = "privacy")]
        private: bool,
        /// Users reach everything in the namespace, which is the default
        #[arg(long, group = "privacy")]
        shared: bool,
    },
}

/// Runs the subcommand.
pub async fn run(args: &NamespaceArgs, context: &Context) -> Result<(), CliError> {
    if let NamespaceCommand::Set { name, private, .. } = &args.command {
        let request = v1::SetNamespacePrivacyRequest { namespace: name.clone(), private: *private };
        let response = context.client.set_namespace_privacy(request).await?;
        let privacy = if *private { "private" } else { "shared" };
        return context.output.response(&response, |_| format!("namespace {name} is {privacy}"));
    }
    let request = v1::ListNamespacesRequest { read: Some(context.read()), ..Default::default() };
    let listed = context.client.list_namespaces(request).await?;
    context.output.response(&listed, |listed| view::namespaces(&listed.namespaces))
}
