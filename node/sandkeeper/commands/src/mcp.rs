//! `sandkeeper mcp`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse::{self, Confidential};
use sandkeeper_client::v1;
use sandkeeper_egress_rules::HeaderRule;
use sandkeeper_mcp::{Config, serve_stdio};

use crate::support::version_check::{explain_no_access_service, explain_no_templates};

/// Offer sandboxes to an AI model, as a Model Context Protocol server on standard input and output
///
/// The tools create, list and terminate sandboxes, run commands, and read and write files, in one namespace. The model can
/// use every sandbox of that namespace, so give it a namespace and a `user` token of its own.
///
/// An admin, a caller without a token, and a token with a grant can use sandboxes that are not isolated from their agent's
/// machine. With such credentials, the server starts only with --allow-host.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper template create python -n assistant --image python:3 --warm-min 1 -- :pause\n  \
    sandkeeper token create assistant --role user -n assistant > assistant.token\n  \
    sandkeeper mcp --token-file assistant.token --template python")]
pub struct McpArgs {
    /// Template for a create that names no template and no image
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    template: Option<String>,
    /// Terminate a sandbox that the model created this long after its last use [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    /// Accept credentials that let the model run commands directly on an agent's machine or use its network
    #[arg(long)]
    allow_host: bool,
    /// Let the model give its sandboxes exactly this rule of --egress-header. Without it, the model can use only the
    /// secrets that its template does; repeatable
    #[arg(long, value_name = "HOST=NAME: VALUE", value_parser = Confidential(str::parse::<HeaderRule>))]
    allow_header: Vec<HeaderRule>,
}

/// Checks the credentials and the template, and serves until standard input is closed.
pub async fn run(args: McpArgs, context: &Context) -> Result<(), CliError> {
    let mut config = Config::new(context.namespace());
    config.ttl = args.ttl.unwrap_or(config.ttl);
    if config.ttl < Duration::from_secs(1) {
        return Err(CliError::Usage("--ttl must be at least 1s".to_owned()));
    }
    let me =
        context.client.who_am_i().await.map_err(|error| explain_no_access_service("mcp", error.into()))?;
    check_role(&me, &config.namespace)?;
    if let Some(why) = host_access(&me) {
        let risk = format!("{why}, so the model could reach an agent's machine from a sandbox");
        if !args.allow_host {
            return Err(CliError::Usage(format!(
                "{risk}. Use a token from `sandkeeper token create NAME --role user -n NAMESPACE`, which runs only \
                 isolated sandboxes, or accept the risk with --allow-host"
            )));
        }
        note(format!("warning: {risk}"));
        config.reaches_host = true;
    }
    if let Some(name) = args.template.as_ref().filter(|name| name.contains('/')) {
        let found = context.client.find_template(&config.namespace, name).await?;
        found.ok_or_else(|| {
            anyhow!("template {name} does not exist or is not shared; see `sandkeeper template list`")
        })?;
    } else if let Some(name) = &args.template {
        let target = v1::TemplateRef { namespace: config.namespace.clone(), name: name.clone() };
        let found = context.client.get_template(target, context.read()).await;
        found.map_err(|error| explain_no_templates(error.into()))?;
    }
    config.template = args.template;
    config.allowed_headers = args.allow_header;
    if io::stdin().is_terminal() {
        note("Waiting for an MCP client on standard input. Press Ctrl-D to exit.");
    }
    serve_stdio(context.client.with_interface("mcp", None), config)
        .await
        .map_err(|error| anyhow!(error).into())
}

/// Rejects credentials with which every call would be denied.
fn check_role(me: &v1::WhoAmIResponse, namespace: &str) -> Result<(), CliError> {
    let may_run = matches!(me.role(), v1::Role::Admin | v1::Role::Operator | v1::Role::User);
    let problem = if !may_run && me.credential != "none" {
        "these credentials cannot run commands; use a token with the role `user`".to_owned()
    } else if !me.namespace.is_empty() && me.namespace != namespace {
        format!("these credentials are limited to the namespace {}; remove --namespace", me.namespace)
    } else {
        return Ok(());
    };
    Err(CliError::Usage(problem))
}

/// Why the credentials can use sandboxes that are not isolated, if they can.
fn host_access(me: &v1::WhoAmIResponse) -> Option<&'static str> {
    if me.credential == "none" {
        Some("without a token, every call is allowed")
    } else if me.role() == v1::Role::Admin {
        Some("the role `admin` allows every call")
    } else {
        // A sandbox with nesting or devices is still isolated.
        let isolated = [v1::Grant::Nesting, v1::Grant::Devices].map(i32::from);
        me.grants
            .iter()
            .any(|grant| !isolated.contains(grant))
            .then_some("the token has a grant for an agent's host")
    }
}
