//! `sandkeeper egress policy`.

use clap::{Args, Subcommand};
use sandkeeper_client::v1;

use crate::cmd::spec::egress::{CONFIRMATION_DEADLINE, EgressArgs};
use crate::context::Context;
use crate::error::CliError;
use crate::{human, output};

/// Set, show and delete the egress policies of namespaces
///
/// A policy limits every sandbox and build of its namespace. Their own rules can only narrow it. The namespace then
/// rejects sandboxes without an image, and the host network. Only operators and admins can change a policy.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper egress policy set -n agents --egress-allow pypi.org\n  \
    sandkeeper egress policy list")]
pub struct PolicyArgs {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    /// Replace the policy of a namespace
    ///
    /// The policy applies to running sandboxes too, and their connections that it forbids are closed. Without
    /// --egress-allow and --no-egress, it allows everything that it does not deny.
    #[command(after_help = "Examples:\n  \
        sandkeeper egress policy set -n agents --egress-allow 'pypi.org,*.github.com' --egress-deny gist.github.com\n  \
        sandkeeper egress policy set -n judge --no-egress")]
    #[command(mut_arg("egress-header", |arg| arg.hide(true)), mut_arg("egress-intercept", |arg| arg.hide(true)))]
    Set(EgressArgs),
    /// Show the policy of a namespace
    #[command(after_help = "Examples:\n  sandkeeper egress policy get -n agents")]
    Get,
    /// List the policies of all namespaces
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper egress policy list -o json")]
    List,
    /// Delete the policy of a namespace, so that only its sandboxes' own rules apply
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper egress policy delete -n agents")]
    Delete,
}

/// Runs the subcommand.
pub async fn run(args: PolicyArgs, context: &Context) -> Result<(), CliError> {
    let namespace = context.namespace();
    match args.command {
        PolicyCommand::Set(flags) => {
            let rules = Some(rules(&flags)?);
            let shown = rows(&[v1::EgressPolicy { namespace, rules: rules.clone() }]);
            set(rules, shown, context).await
        }
        PolicyCommand::Delete => {
            set(None, format!("Namespace {namespace} now has no egress policy."), context).await
        }
        PolicyCommand::Get => {
            let empty = format!("Namespace {namespace} has no egress policy.");
            list(namespace, empty, context).await
        }
        PolicyCommand::List => list(String::new(), "No egress policies.".to_owned(), context).await,
    }
}

fn rules(flags: &EgressArgs) -> Result<v1::EgressRules, CliError> {
    let problem = if !flags.headers.is_empty() || flags.intercept {
        "a policy cannot set headers; give --egress-header to a sandbox or a template"
    } else if *flags == EgressArgs::default() {
        "a policy needs --egress-allow, --egress-deny or --no-egress; `sandkeeper egress policy delete` removes it"
    } else {
        return Ok(flags.rules());
    };
    Err(CliError::Usage(problem.to_owned()))
}

async fn set(rules: Option<v1::EgressRules>, shown: String, context: &Context) -> Result<(), CliError> {
    let request = v1::SetEgressPolicyRequest { namespace: context.namespace(), rules };
    let response = context.client_with_deadline(CONFIRMATION_DEADLINE).set_egress_policy(request).await?;
    output::warning(&response.warning);
    context.output.response(&response, |_| shown)
}

async fn list(namespace: String, empty: String, context: &Context) -> Result<(), CliError> {
    let request = v1::ListEgressPoliciesRequest { namespace, read: Some(context.read()) };
    let response = context.client.list_egress_policies(request).await?;
    context
        .output
        .response(&response, |found| if found.policies.is_empty() { empty } else { rows(&found.policies) })
}

fn rows(policies: &[v1::EgressPolicy]) -> String {
    let row = |policy: &v1::EgressPolicy| {
        let v1::EgressRules { egress, deny } = policy.rules.clone().unwrap_or_default();
        let allow = match egress {
            None => "everything".to_owned(),
            Some(egress) if egress.allow.is_empty() => "nothing".to_owned(),
            Some(egress) => egress.allow.join(","),
        };
        vec![policy.namespace.clone(), allow, human::or_none(&deny.join(","))]
    };
    output::table(&["NAMESPACE", "ALLOW", "DENY"], policies.iter().map(row))
}
