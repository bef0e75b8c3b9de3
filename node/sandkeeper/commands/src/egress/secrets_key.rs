//! `sandkeeper secret key`.

use anyhow::anyhow;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_pki::generate_secrets_key;

use crate::access::key_holders::KeyHolders;

/// The most calls of one run. Each moves 256 KiB or 1,000 records.
const MAX_CALLS: usize = 10_000;

/// Show and rotate the keys with which the control nodes encrypt secrets
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper secret key list\n  sandkeeper secret key rotate")]
pub struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    /// List the keys, and how many stored values need each
    #[command(visible_alias = "ls", after_help = "Examples:\n  sandkeeper secret key list")]
    List,
    /// Give every control node a new key, and encrypt all stored values with it
    ///
    /// Every control node must be running. No sandbox is restarted. The CA directory that you have saved still restores
    /// every backup, because each carries the keys, encrypted for the CA. If the command is interrupted, run it again.
    #[command(after_help = "Examples:\n  sandkeeper secret key rotate")]
    Rotate,
    /// Encrypt all stored values with the current key, so that the other keys can be removed
    ///
    /// First add the new key as the last line of every control node's secrets key file, and then move it to the first
    /// line. No sandbox is restarted. If the command is interrupted, run it again. The exit code is 0 only if nothing
    /// but backups needs another key.
    #[command(after_help = "Examples:\n  sandkeeper secret key reencrypt")]
    Reencrypt,
}

/// Runs the subcommand.
pub async fn run(args: KeyArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        KeyCommand::List => list(context).await.map(drop),
        KeyCommand::Rotate => {
            install_new_key(context).await?;
            reencrypt(context).await?;
            output::note(
                "The new key encrypts all secrets. Your saved CA directory still restores every backup.",
            );
            Ok(())
        }
        KeyCommand::Reencrypt => {
            if reencrypt(context).await?.len() > 1 {
                output::note(
                    "The control nodes need only the current key now. Keep a copy of the others for earlier backups.",
                );
            }
            Ok(())
        }
    }
}

async fn install_new_key(context: &Context) -> Result<(), CliError> {
    let holders = KeyHolders::find(&context.client).await?;
    let secrets_key = generate_secrets_key().map_err(anyhow::Error::new)?;
    let mut request = v1::InstallKeysRequest { secrets_key, ..Default::default() };
    // Any node may become the leader, so all must decrypt with the key before one encrypts with it.
    holders.install(&request).await?;
    request.encrypt_with_secrets_key = true;
    holders.install(&request).await
}

/// Prints and returns the keys.
async fn reencrypt(context: &Context) -> Result<Vec<v1::SecretsKey>, CliError> {
    for _ in 0..MAX_CALLS {
        if context.client.reencrypt_secrets().await?.done {
            break;
        }
    }
    let keys = list(context).await?;
    if let Some(key) = keys.iter().find(|key| !key.current && key.values > 0) {
        let advice =
            if key.missing { "add it to every control node and run this again" } else { "run this again" };
        return Err(
            anyhow!("some values still need the key {}; {advice}, or replace them", key.key_id).into()
        );
    }
    Ok(keys)
}

async fn list(context: &Context) -> Result<Vec<v1::SecretsKey>, CliError> {
    let row = |key: &v1::SecretsKey| {
        let state = match key.values {
            _ if key.current => "current",
            _ if key.missing => "missing",
            0 => "unused",
            _ => "needed",
        };
        vec![
            key.key_id.clone(),
            state.to_owned(),
            key.values.to_string(),
            human::or_none(&key.examples.join(", ")),
        ]
    };
    let found = context.client.list_secrets_keys().await?;
    context.output.response(&found, |found| {
        output::table(&["KEY", "STATE", "VALUES", "EXAMPLES"], found.keys.iter().map(row))
    })?;
    Ok(found.keys)
}
