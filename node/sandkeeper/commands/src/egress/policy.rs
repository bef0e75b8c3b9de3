//! `sandkeeper egress policy`.

use anyhow::anyhow;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;

use crate::spec::egress::{CONFIRMATION_DEADLINE, EgressArgs};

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
    /// Replace the policy of a namespace, or the default policy
    ///
    /// The policy applies to running sandboxes too, and their connections that it forbids are closed. Without
    /// --egress-allow and --no-egress, it allows everything that it does not deny. A first default policy exempts the
    /// namespaces that exist.
    #[command(after_help = "Examples:\n  \
        sandkeeper egress policy set -n agents --egress-allow 'pypi.org,*.github.com' --egress-deny gist.github.com\n  \
        sandkeeper egress policy set -n judge --no-egress\n  sandkeeper egress policy set --default --no-egress")]
    #[command(mut_arg("egress-header", |arg| arg.hide(true)), mut_arg("egress-intercept", |arg| arg.hide(true)))]
    Set {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        flags: EgressArgs,
        /// Permit `ssh -R` and `ssh -A`, whose connections bypass the policy and each sandbox's own rules
        ///
        /// Without other rules, the policy keeps those that apply now.
        #[arg(long)]
        allow_reverse_forwarding: bool,
    },
    /// Show the policy that applies to a namespace, or the default policy
    #[command(after_help = "Examples:\n  sandkeeper egress policy get -n agents")]
    Get(Which),
    /// List the policies and exemptions of all namespaces, and the default policy
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper egress policy list -o json")]
    List,
    /// Delete the policy or the exemption of a namespace, or the default policy
    ///
    /// The namespace then inherits the default policy. Without one, only its sandboxes' own rules apply.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper egress policy delete -n agents")]
    Delete(Which),
    /// Leave a namespace without any policy, although there is a default policy
    #[command(after_help = "Examples:\n  sandkeeper egress policy exempt -n platform")]
    Exempt,
}

#[derive(Args, Debug)]
struct Which {
    /// Select the default policy, which applies to each new namespace without a policy of its own
    #[arg(long)]
    default: bool,
}

impl Which {
    /// The request that deletes this policy.
    fn request(&self, context: &Context) -> Result<v1::SetEgressPolicyRequest, CliError> {
        if self.default && context.globals().namespace_is_flag {
            return Err(CliError::Usage(
                "the default policy has no namespace; omit -n or --default".to_owned(),
            ));
        }
        let namespace = if self.default { String::new() } else { context.namespace() };
        Ok(v1::SetEgressPolicyRequest { namespace, default_policy: self.default, ..Default::default() })
    }
}

/// Runs the subcommand.
pub async fn run(args: PolicyArgs, context: &Context) -> Result<(), CliError> {
    let request = match args.command {
        PolicyCommand::Set { which, flags, allow_reverse_forwarding } => {
            let request = which.request(context)?;
            // A set replaces the whole policy, so the flag alone must send the current rules again.
            let rules = if allow_reverse_forwarding && flags == EgressArgs::default() {
                current_rules(&request, context).await?
            } else {
                rules(&flags)?
            };
            v1::SetEgressPolicyRequest {
                rules: Some(rules),
                reverse_forwarding: allow_reverse_forwarding,
                ..request
            }
        }
        PolicyCommand::Delete(which) => which.request(context)?,
        PolicyCommand::Exempt => {
            v1::SetEgressPolicyRequest { namespace: context.namespace(), exempt: true, ..Default::default() }
        }
        PolicyCommand::Get(which) if which.default && context.is_confined() => {
            let why = "credentials with a namespace cannot read the default policy";
            return Err(anyhow!("{why}; `sandkeeper egress policy get` shows what applies to you").into());
        }
        PolicyCommand::Get(which) => {
            let (found, shown) = get(&which.request(context)?.namespace, "has", context).await?;
            return context.output.response(&found, |_| shown);
        }
        PolicyCommand::List => {
            let found = list("", context).await?;
            return context
                .output
                .response(&found, |found| rows(found).unwrap_or_else(|| "No egress policies.".to_owned()));
        }
    };
    let namespace = request.namespace.clone();
    let response = context.client_with_deadline(CONFIRMATION_DEADLINE).set_egress_policy(request).await?;
    output::warning(&response.warning);
    let (_, shown) = get(&namespace, "now has", context).await?;
    context.output.response(&response, |_| shown)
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

/// The rules that apply now where `request` sets a policy.
async fn current_rules(
    request: &v1::SetEgressPolicyRequest,
    context: &Context,
) -> Result<v1::EgressRules, CliError> {
    let wanted = v1::ListEgressPoliciesRequest { namespace: request.namespace.clone(), read: None };
    let mut found = context.client.list_egress_policies(wanted).await?;
    let rules = if request.default_policy {
        found.default_policy
    } else {
        found.policies.pop().and_then(|policy| policy.rules)
    };
    Ok(rules.unwrap_or_default())
}

async fn list(namespace: &str, context: &Context) -> Result<v1::ListEgressPoliciesResponse, CliError> {
    let request =
        v1::ListEgressPoliciesRequest { namespace: namespace.to_owned(), read: Some(context.read()) };
    Ok(context.client.list_egress_policies(request).await?)
}

/// The policy of a namespace, and its text. An empty namespace selects the default policy with its exemptions.
async fn get(
    namespace: &str,
    verb: &str,
    context: &Context,
) -> Result<(v1::ListEgressPoliciesResponse, String), CliError> {
    let mut found = list(namespace, context).await?;
    let empty = if namespace.is_empty() {
        found.policies.clear();
        format!("The cluster {verb} no default egress policy.")
    } else {
        format!("Namespace {namespace} {verb} no egress policy.")
    };
    let shown = rows(&found).unwrap_or(empty);
    Ok((found, shown))
}

fn rows(found: &v1::ListEgressPoliciesResponse) -> Option<String> {
    let row = |name: String, rules: Option<&v1::EgressRules>, reverse_forwarding: bool| {
        let v1::EgressRules { egress, deny } = rules.cloned().unwrap_or_default();
        let allow = match egress {
            None => "everything".to_owned(),
            Some(egress) if egress.allow.is_empty() => "nothing".to_owned(),
            Some(egress) => egress.allow.join(","),
        };
        let reverse = if reverse_forwarding { " + reverse forwarding" } else { "" };
        vec![name, allow + reverse, human::or_none(&deny.join(","))]
    };
    let default = found
        .default_policy
        .iter()
        .map(|rules| row("(default policy)".to_owned(), Some(rules), found.default_reverse_forwarding));
    let own = found.policies.iter().map(|policy| {
        let origin = if policy.inherited { " (inherited)" } else { "" };
        row(format!("{}{origin}", policy.namespace), policy.rules.as_ref(), policy.reverse_forwarding)
    });
    let exempt = found.exempt_namespaces.iter().map(|name| row(format!("{name} (exempt)"), None, false));
    let rows: Vec<_> = default.chain(own).chain(exempt).collect();
    (!rows.is_empty()).then(|| output::table(&["NAMESPACE", "ALLOW", "DENY"], rows))
}
