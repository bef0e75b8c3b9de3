//! `sandkeeper login`.

mod callback;
mod sign_in;

use std::env;
use std::io::{self, IsTerminal};

use anyhow::{anyhow, ensure};
use clap::Args;
use reqwest::Url;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::contexts::{Contexts, Saved};
use sandkeeper_cli_base::credentials::is_token;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{Output, warning};
use sandkeeper_cli_base::{human, parse, roles};
use sandkeeper_client::v1::Role;
use sandkeeper_client::{ClientError, Code, v1};

use self::sign_in::SignInArgs;
use crate::support::prompt;

const DEFAULT_NAME: &str = "default";
const MAX_NAME: usize = 63;

/// Sign in to a cluster, and save its address and the credentials as the current context
///
/// Without credentials, this signs you in with the cluster's identity provider, in a browser or with a device code. Later
/// commands renew that login for as long as the provider allows. With --jwt-file, they renew it from that file.
///
/// The context keeps --servers, --namespace, the content of --ca-file and the token, or the paths of a client
/// certificate. If the cluster has no provider and needs a token, a terminal asks for it. Without --servers, an
/// existing context keeps the settings that you do not give.
///
/// Later commands use the current context. Flags and variables override it, and with --servers or SANDKEEPER_SERVERS
/// no part of it is used. See `sandkeeper context`.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper login prod --servers node-1:7600,node-2:7600 --ca-file ca.crt\n  \
    sandkeeper login prod --device-code\n  \
    sandkeeper login ci --servers node-1:7600 --ca-file ca.crt --jwt-file job.jwt\n  \
    sandkeeper login prod --token-file new.token"
)]
pub struct LoginArgs {
    /// Name of the context [default: the current one if no servers are set, or else default]
    #[arg(value_parser = context_name)]
    name: Option<String>,
    /// Address of one of the cluster's gateways, for `preview`
    #[arg(long, value_name = "URL", value_parser = parse::gateway_url)]
    gateway: Option<Url>,
    #[command(flatten)]
    sign_in: SignInArgs,
}

/// Saves the context once the cluster has accepted its credentials.
pub async fn run(args: LoginArgs, mut globals: Globals) -> Result<(), CliError> {
    let output = Output::new(globals.output);
    let known = blocking_or_fail(Contexts::load).await?;
    // With new servers, neither SANDKEEPER_CONTEXT nor the current context supplies the name, because they may
    // describe another cluster.
    let selected =
        globals.context_name.take().filter(|_| globals.context_is_flag || globals.servers.is_empty());
    let chosen = args.name.or(selected);
    let is_chosen = chosen.is_some();
    let current = known.current.clone().filter(|_| globals.servers.is_empty());
    let name = chosen.or(current).unwrap_or_else(|| DEFAULT_NAME.to_owned());
    context_name(&name).map_err(CliError::Usage)?;
    let given =
        Given { credentials: globals.credentials.authenticates(), namespace: globals.namespace.is_some() };
    if let Some(saved) = known.contexts.get(&name).filter(|_| globals.servers.is_empty()) {
        globals.fall_back_to(saved.clone());
    }
    globals.credentials.load_token()?;
    globals.credentials.load_ca()?;
    let identity = Box::pin(authenticate(&mut globals, &args.sign_in, given)).await?;
    if given.namespace {
        check_namespace(&globals, &identity).await?;
    } else {
        drop_closed_namespace(&mut globals, &identity);
    }
    let saved = Saved {
        servers: globals.servers(),
        gateway: args.gateway.map(String::from).or(globals.saved_gateway),
        namespace: globals.namespace.filter(|namespace| !namespace.is_empty()),
        ..globals.credentials.into_saved()?
    };
    let result = format!(
        "Logged in to {} {}. The current context is {name}.",
        saved.servers.join(","),
        describe_identity(&identity)
    );
    blocking_or_fail(move || Contexts::change(|contexts| save(contexts, name, saved, is_chosen))).await?;
    if env::var_os("SANDKEEPER_SERVERS").is_some() {
        warning("commands use no context while SANDKEEPER_SERVERS is set");
    }
    output.response(&identity, |_| result)
}

/// What flags or variables have set, as opposed to an existing context.
#[derive(Clone, Copy)]
struct Given {
    credentials: bool,
    namespace: bool,
}

/// Finds credentials that the cluster accepts, and leaves them in `globals`.
async fn authenticate(
    globals: &mut Globals,
    args: &SignInArgs,
    given: Given,
) -> Result<v1::WhoAmIResponse, CliError> {
    if given.credentials && args.is_requested() {
        let message =
            "a token, a certificate or a JWT file is set; unset it to sign in with an identity provider";
        return Err(CliError::Usage(message.to_owned()));
    }
    let earlier = globals.credentials.take_login();
    let namespace =
        globals.namespace.clone().filter(|_| given.namespace || earlier.is_some()).unwrap_or_default();
    let saved_file =
        earlier.as_ref().and_then(|login| login.jwt_file.clone()).filter(|_| !args.is_requested());
    if let Some(file) = globals.credentials.jwt_file.take().or(saved_file) {
        sign_in::with_jwt_file(globals, &file, namespace).await?;
        return identify(globals).await;
    }
    // Why the credentials so far do not work. None: the user wants to sign in anyway.
    let mut refusal = None;
    if !args.is_requested() && earlier.is_none() {
        match identify(globals).await {
            Err(CliError::Client(error)) if !given.credentials && needs_token(&error) => {
                refusal = Some(error)
            }
            identity => return identity,
        }
    }
    let earlier_issuer = earlier.as_ref().and_then(|login| login.subject.split(':').next());
    match (sign_in::choose_provider(globals, args, earlier_issuer).await?, refusal) {
        (Some(provider), _) => sign_in::with_provider(globals, args, provider, namespace).await?,
        (None, Some(_)) if io::stdin().is_terminal() => {
            let question = format!("Token for {}", globals.servers().join(","));
            let typed = Interrupt::listen()?.unless(prompt::ask(&question, "--token-file")).await?;
            globals.credentials.set_token(typed);
        }
        (None, Some(error)) => return Err(error.into()),
        (None, None) => {
            let message = "the cluster has no identity provider; use a token, or ask an admin to run `sandkeeper issuer add`";
            return Err(anyhow!(message).into());
        }
    }
    identify(globals).await
}

/// Parses the name of a new context.
fn context_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if is_token(text) {
        Err("expected a context name; pass a token with --token-file or SANDKEEPER_TOKEN".to_owned())
    } else if text.contains(':') {
        Err("expected a context name; pass an address with --servers".to_owned())
    } else if (1..=MAX_NAME).contains(&text.len()) && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err(format!("a context name has up to {MAX_NAME} letters, digits, `-`, `_` and `.`"))
    }
}

async fn identify(globals: &Globals) -> Result<v1::WhoAmIResponse, CliError> {
    Ok(Context::new(globals.clone())?.client.who_am_i().await?)
}

/// Fails if the namespace is invalid or closed to the credentials, because every later command would fail too.
async fn check_namespace(globals: &Globals, identity: &v1::WhoAmIResponse) -> Result<(), CliError> {
    let context = Context::new(globals.clone())?;
    let may_list = matches!(identity.role(), Role::Admin | Role::Operator | Role::User | Role::Viewer);
    let Some(namespace) = context.chosen_namespace().filter(|_| may_list) else { return Ok(()) };
    // A local read needs no quorum.
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 });
    context
        .client
        .list(v1::ListSandboxesRequest { namespace, page_size: 1, read, ..Default::default() })
        .await?;
    Ok(())
}

/// Drops the context's earlier namespace if the new credentials are limited to another one.
fn drop_closed_namespace(globals: &mut Globals, identity: &v1::WhoAmIResponse) {
    let own = &identity.namespace;
    let closed = globals.namespace.take_if(|saved| !own.is_empty() && saved != own);
    if let Some(closed) = closed {
        warning(&format!(
            "the context now uses namespace {own}, because its credentials cannot use {closed}"
        ));
    }
}

fn needs_token(error: &ClientError) -> bool {
    error.code() == Some(Code::Unauthenticated) && !error.known_reason().is_tls_mismatch()
}

fn describe_identity(identity: &v1::WhoAmIResponse) -> String {
    if identity.credential == "none" {
        "without credentials".to_owned()
    } else if identity.signed_in {
        let namespace =
            if identity.namespace.is_empty() { String::new() } else { format!(" of {}", identity.namespace) };
        format!("as {} ({}{namespace})", human::owner(identity.owner.as_ref()), roles::role(identity.role()))
    } else {
        format!("as {} ({})", identity.name, roles::role(identity.role()))
    }
}

/// A context may hold the only copy of a token, so that of another cluster is replaced only by name.
fn save(contexts: &mut Contexts, name: String, saved: Saved, is_chosen: bool) -> anyhow::Result<()> {
    if let Some(old) = contexts.contexts.get(&name).filter(|_| !is_chosen) {
        ensure!(
            old.servers == saved.servers,
            "context {name} has other servers ({}); choose a name with `sandkeeper login NAME`",
            old.servers.join(",")
        );
    }
    contexts.contexts.insert(name.clone(), saved);
    contexts.current = Some(name);
    Ok(())
}
