//! `sandkeeper secret`. No error repeats an argument that could be a value.

use std::env;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::parse::Confidential;
use sandkeeper_cli_base::{human, output, text_file};
use sandkeeper_client::v1;
use sandkeeper_egress_rules::{check_secret_name, check_secret_value};
use sandkeeper_system::unix_time;

use super::secrets_key;
use crate::spec::egress::CONFIRMATION_DEADLINE;
use crate::support::prompt;
use crate::target::RequestId;

/// The largest file, which fits the largest secret in UTF-16.
const MAX_FILE_BYTES: u64 = 32 * 1024;

/// Set, list and delete the secrets that agents add to the requests of sandboxes
///
/// A secret belongs to a namespace, and is stored encrypted. A rule of --egress-header refers to it as
/// `${secret:NAME}`. The agent sets the header outside the sandbox, so the value never enters it. No command shows a
/// value.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper secret set API_KEY\n  \
    sandkeeper create bot --image python:3 --egress-allow api.example.com \\\n      \
    --egress-header 'api.example.com=Authorization: Bearer ${secret:API_KEY}' -- :pause")]
pub struct SecretCommandArgs {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    /// Create a secret, or replace its value
    ///
    /// The value comes from standard input unless a flag names another source. On a terminal, the command asks for it
    /// and does not show it. The value is one line of up to 8 KiB; a final line break is dropped. Running sandboxes use
    /// the new value at once.
    #[command(after_help = "Examples:\n  sandkeeper secret set API_KEY\n  \
        sandkeeper secret set API_KEY --from-env API_KEY\n  gh auth token | sandkeeper secret set GITHUB_TOKEN")]
    Set(SetArgs),
    /// List the secrets of a namespace, without their values
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper secret list -n agents")]
    List,
    /// Delete a secret
    ///
    /// Requests that need the secret get the status 503 from then on.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper secret delete API_KEY")]
    Delete {
        /// Secret name
        #[arg(value_parser = Confidential(name))]
        name: String,
        #[command(flatten)]
        id: RequestId,
    },
    Key(secrets_key::KeyArgs),
}

#[derive(Args, Debug)]
struct SetArgs {
    /// Secret name: up to 128 letters, digits, `_`, `-` and `.`
    #[arg(value_parser = Confidential(name))]
    name: String,
    /// Catches a value, which clap would quote in its error.
    #[arg(hide = true)]
    misplaced: Vec<String>,
    /// Take the value from this environment variable
    #[arg(long, value_name = "VARIABLE", conflicts_with = "from_file")]
    from_env: Option<String>,
    /// Take the value from this file; - reads standard input
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    #[command(flatten)]
    id: RequestId,
}

fn name(text: &str) -> Result<String, String> {
    if text.contains('=') {
        return Err(NOT_AN_ARGUMENT.to_owned());
    }
    check_secret_name(text).map(|()| text.to_owned())
}

const NOT_AN_ARGUMENT: &str = "a secret's value cannot be an argument, because other users and the shell history would \
    see it; use standard input, --from-env or --from-file";

/// Runs the subcommand.
pub async fn run(args: SecretCommandArgs, context: &Context) -> Result<(), CliError> {
    let namespace = context.namespace();
    match args.command {
        // Ctrl-C must restore the terminal.
        SecretCommand::Set(args) => Interrupt::listen()?.unless(set(args, context)).await,
        SecretCommand::Key(args) => secrets_key::run(args, context).await,
        SecretCommand::List => {
            let empty = format!("No secrets in namespace {namespace}.");
            let request = v1::ListSecretsRequest { namespace, read: Some(context.read()) };
            let response = context.client.list_secrets(request).await?;
            context.output.response(&response, |found| {
                if found.secrets.is_empty() { empty } else { rows(&found.secrets) }
            })
        }
        SecretCommand::Delete { name, id } => {
            let deleted = format!("Deleted secret {name}.");
            let request = v1::DeleteSecretRequest { namespace, name, request_id: id.request_id };
            let response = context.client_with_deadline(CONFIRMATION_DEADLINE).delete_secret(request).await?;
            output::warning(&response.warning);
            context.output.response(&response, |_| deleted)
        }
    }
}

async fn set(args: SetArgs, context: &Context) -> Result<(), CliError> {
    if !args.misplaced.is_empty() {
        return Err(CliError::Usage(NOT_AN_ARGUMENT.to_owned()));
    }
    let path = args.from_file.unwrap_or_else(|| "-".into());
    let (source, text) = if let Some(variable) = args.from_env {
        let unset = "--from-env needs the name of an exported variable that holds text, without `$`";
        ("--from-env".to_owned(), env::var(variable).map_err(|_| CliError::Usage(unset.to_owned()))?)
    } else if path == Path::new("-") && io::stdin().is_terminal() {
        (
            "the terminal".to_owned(),
            prompt::ask(&format!("Value of {}", args.name), "--from-file or --from-env").await?,
        )
    } else {
        let source = text_file::name(&path);
        let text = blocking_or_fail(move || Ok(text_file::read(&path, MAX_FILE_BYTES))).await?;
        (source, text.map_err(|error| CliError::Usage(format!("{error:#}")))?)
    };
    let value = value(&text).map_err(|why| CliError::Usage(format!("{source}: {why}")))?;
    if value != value.trim() {
        output::warning("the spaces around the value are part of it; remove them unless the secret has them");
    }
    let request = v1::SetSecretRequest {
        namespace: context.namespace(),
        name: args.name,
        value: value.to_owned(),
        request_id: args.id.request_id,
        ..Default::default()
    };
    let response = context.client_with_deadline(CONFIRMATION_DEADLINE).set_secret(request).await?;
    output::warning(&response.warning);
    context.output.response(&response, |response| rows(response.secret.as_slice()))
}

/// The text without its byte order mark and one final line break.
fn value(text: &str) -> Result<&str, String> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let value = text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(text);
    check_secret_value(value).map(|()| value)
}

fn rows(secrets: &[v1::Secret]) -> String {
    let now = unix_time::now_nanos();
    let row = |secret: &v1::Secret| {
        let age = human::age(secret.create_time, now);
        let updated = human::age(secret.update_time, now);
        vec![secret.name.clone(), secret.version.to_string(), age, format!("{updated} ago")]
    };
    output::table(&["NAME", "VERSION", "AGE", "UPDATED"], secrets.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_final_line_break_and_a_byte_order_mark_are_dropped() {
        for text in ["a b", "a b\n", "a b\r\n", "\u{feff}a b\r\n"] {
            assert_eq!(value(text), Ok("a b"), "{text:?}");
        }
        for text in ["", "\n", "a\n\n", "a\nb", "a\r"] {
            assert!(value(text).is_err(), "{text:?}");
        }
    }
}
