//! `sandkeeper context`.

use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::contexts::Contexts;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, Output};
use serde::Serialize;

/// List, switch and remove the contexts that `login` has saved
///
/// A context holds the servers and credentials of a cluster. The contexts are in sandkeeper/contexts.toml under
/// XDG_CONFIG_HOME or ~/.config (APPDATA on Windows), or in the file that SANDKEEPER_CONTEXTS_FILE names.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper context list\n  sandkeeper context use prod\n  \
    sandkeeper list --context staging")]
#[expect(clippy::doc_markdown, reason = "this is help text")]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
}

#[derive(Debug, Subcommand)]
enum ContextCommand {
    /// List the contexts, without their tokens
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper context list")]
    List,
    /// Make a context the current one
    #[command(after_help = "Examples:\n  sandkeeper context use prod")]
    Use {
        /// Context name
        name: String,
    },
    /// Use no context, so that commands reach a local cluster again
    #[command(after_help = "Examples:\n  sandkeeper context unset")]
    Unset,
    /// Remove a context
    ///
    /// Its token stays valid until it expires or an admin revokes it.
    #[command(
        visible_alias = "rm",
        alias = "delete",
        after_help = "Examples:\n  sandkeeper context remove prod"
    )]
    Remove {
        /// Context name
        name: String,
    },
}

/// The contexts as they are printed.
#[derive(Serialize)]
struct Listing {
    contexts: Vec<Listed>,
}

#[derive(Serialize)]
struct Listed {
    name: String,
    current: bool,
    servers: Vec<String>,
    namespace: String,
    tls: bool,
    credential: &'static str,
}

/// Runs the subcommand. In JSON and YAML, each one prints the resulting list.
pub fn run(args: ContextArgs, globals: &Globals) -> Result<(), CliError> {
    let result = match args.command {
        ContextCommand::List => None,
        ContextCommand::Use { name } => Some(Contexts::change(|contexts| {
            // This fails for an unknown name.
            contexts.get(&name)?;
            let message = format!("The current context is {name}.");
            contexts.current = Some(name);
            Ok(message)
        })?),
        ContextCommand::Unset => Some(Contexts::change(|contexts| {
            contexts.current = None;
            Ok("No context is current.".to_owned())
        })?),
        ContextCommand::Remove { name } => Some(Contexts::change(|contexts| {
            contexts.get(&name)?;
            contexts.contexts.remove(&name);
            contexts.current.take_if(|current| *current == name);
            Ok(format!("Removed context {name}."))
        })?),
    };
    if !globals.servers.is_empty() {
        output::warning("commands use no context while --servers or SANDKEEPER_SERVERS is set");
    } else if let Some(name) = &globals.context_name {
        output::warning(&format!(
            "--context or SANDKEEPER_CONTEXT selects {name} instead of the current context"
        ));
    }
    let contexts = Contexts::load()?;
    if let Some(Err(error)) = contexts.current.as_ref().map(|name| contexts.get(name)) {
        output::warning(&format!("the current context is invalid: {error}"));
    }
    let listing = listing(contexts);
    let format = Output::new(globals.output);
    if format.is_table() {
        output::text(&result.unwrap_or_else(|| table(listing.contexts)))
    } else {
        format.value(&listing)
    }
}

fn listing(Contexts { current, contexts }: Contexts) -> Listing {
    let contexts = contexts.into_iter().map(|(name, saved)| Listed {
        current: current.as_ref() == Some(&name),
        name,
        tls: saved.tls || saved.ca.is_some() || saved.cert_file.is_some(),
        credential: match (saved.token, saved.cert_file) {
            _ if saved.login.is_some() => "login",
            (Some(_), _) => "token",
            (None, Some(_)) => "certificate",
            (None, None) => "none",
        },
        servers: saved.servers,
        namespace: saved.namespace.unwrap_or_default(),
    });
    Listing { contexts: contexts.collect() }
}

fn table(contexts: Vec<Listed>) -> String {
    if contexts.is_empty() {
        return "No contexts. Save one with `sandkeeper login`.".to_owned();
    }
    let yes_or_no = |holds| if holds { "yes" } else { "no" }.to_owned();
    let row = |listed: Listed| {
        vec![
            listed.name,
            yes_or_no(listed.current),
            listed.servers.join(","),
            human::or_none(&listed.namespace),
            yes_or_no(listed.tls),
            listed.credential.to_owned(),
        ]
    };
    output::table(
        &["NAME", "CURRENT", "SERVERS", "NAMESPACE", "TLS", "CREDENTIAL"],
        contexts.into_iter().map(row),
    )
}
