//! `sandkeeper ssh-key`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, Subcommand};
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_cli_base::{human, roles, text_file};
use sandkeeper_client::{Code, Reason, v1};
use sandkeeper_syntax::ssh_key::{self, check_format, from_fingerprint, parse, parse_id};
use sandkeeper_system::unix_time;

use super::ssh_signature;

/// The largest key file, which holds more keys than a namespace may have.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Add, list and remove the public keys that may log in over SSH
///
/// A key belongs to one namespace, in which the gateway's SSH server creates its boxes.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper ssh-key add ~/.ssh/id_ed25519.pub -n ada\n  \
    sandkeeper ssh-key list -A\n  sandkeeper ssh-key remove ~/.ssh/id_ed25519.pub")]
pub struct SshKeyArgs {
    #[command(subcommand)]
    command: SshKeyCommand,
}

#[derive(Debug, Subcommand)]
enum SshKeyCommand {
    /// Register the public keys in a file for a namespace
    ///
    /// Ed25519, ECDSA and RSA keys are accepted. A key gets your grants. Unless you are an admin, it stops working when
    /// your token or certificate expires or is revoked; add it again with the new one to keep it.
    ///
    /// With the role `user`, ssh-keygen proves that the key is yours. It needs the private key next to FILE, or in your
    /// SSH agent. Otherwise the key is unverified, and logs in only with the user name ns+NAMESPACE.
    #[command(after_help = "Examples:\n  sandkeeper ssh-key add ~/.ssh/id_ed25519.pub -n ada\n  \
        sandkeeper ssh-key add desktop.pub --boxes-of laptop.pub -n ada\n  \
        ssh-add -L | sandkeeper ssh-key add -")]
    Add {
        /// File with one OpenSSH public key per line, or - for standard input
        // With hyphens allowed, clap does not print a private key that is pasted here.
        #[arg(allow_hyphen_values = true)]
        file: PathBuf,
        /// Give the keys the boxes of this key of the same namespace: its ID, SHA256 fingerprint or public key file. For a
        /// key that an admin has added or that has signed up, only an admin can
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        boxes_of: Option<String>,
    },
    /// List SSH keys
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  sandkeeper ssh-key list -A\n  \
        sandkeeper ssh-key list -n ada -o json | jq -r .keys[].fingerprint")]
    List {
        /// List keys in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Remove SSH keys; their boxes stay
    ///
    /// Without --namespace, a key is removed from whichever namespace it is in, if you may change that one.
    #[command(visible_alias = "rm")]
    #[command(after_help = "Examples:\n  sandkeeper ssh-key remove 3f9c2a71d04b86e5\n  \
        sandkeeper ssh-key remove ~/.ssh/id_ed25519.pub")]
    Remove {
        /// Key ID, SHA256 fingerprint, file with public keys, or - for standard input
        #[arg(allow_hyphen_values = true)]
        key: String,
        /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
}

/// Runs the subcommand.
pub async fn run(args: SshKeyArgs, context: &Context) -> Result<(), CliError> {
    match args.command {
        SshKeyCommand::Add { file, boxes_of: None } => add(file, "", context).await,
        SshKeyCommand::Add { file, boxes_of: Some(other) } => match &ids_of(other).await?[..] {
            [id] => add(file, id, context).await,
            _ => Err(CliError::Usage("--boxes-of takes one key, but its file has several".to_owned())),
        },
        SshKeyCommand::List { all_namespaces } => {
            let namespace = if all_namespaces { String::new() } else { context.namespace() };
            let empty = match namespace.as_str() {
                "" => "No SSH keys.".to_owned(),
                namespace => format!("No SSH keys in namespace {namespace}."),
            };
            let request =
                v1::ListSshKeysRequest { namespace, read: Some(context.read()), ..Default::default() };
            let response = context.client.list_ssh_keys(request).await?;
            context.output.response(&response, |response| {
                if response.keys.is_empty() { empty } else { rows(&response.keys) }
            })
        }
        SshKeyCommand::Remove { key, request_id } => remove(key, request_id, context).await,
    }
}

/// Prints the keys that were added, also if a later one fails.
async fn add(file: PathBuf, boxes_of: &str, context: &Context) -> Result<(), CliError> {
    let mut added = v1::ListSshKeysResponse::default();
    let mut failure = None;
    let keys = read_keys(file.clone()).await?;
    let own_file = (keys.len() == 1).then_some(file.as_path());
    let me = match context.client.who_am_i().await {
        // The add then explains that the cluster is too old.
        Err(error) if error.code() == Some(Code::Unimplemented) => v1::WhoAmIResponse::default(),
        me => me?,
    };
    for (_, public_key) in keys {
        let namespace = context.namespace();
        // The signature also makes a key an admin's own, instead of one that is registered for somebody else.
        let signature = if me.role() == v1::Role::User || me.signed_in {
            ssh_signature::sign(&public_key, own_file, &namespace).await.unwrap_or_default()
        } else {
            String::new()
        };
        let request =
            v1::AddSshKeyRequest { namespace, public_key, signature, boxes_of: boxes_of.to_owned() };
        match context.client.add_ssh_key(request).await {
            Ok(response) => {
                added.header = response.header;
                added.keys.extend(response.key);
            }
            Err(error) => {
                failure = Some(error);
                break;
            }
        }
    }
    if !added.keys.is_empty() {
        context.output.response(&added, |added| rows(&added.keys))?;
    }
    for key in added.keys.iter().filter(|key| key.unverified) {
        note(format!(
            "Key {} is unverified, because ssh-keygen could not sign with its private key. Log in with \
             `ssh ns+{}@HOST`, or add it again with the private key next to the .pub file or in your SSH agent.",
            key.id, key.namespace
        ));
    }
    if let Some(error) = failure {
        return Err(error.into());
    }
    if me.signed_in {
        added.keys.iter().for_each(|key| note(describe_terms(key, &me)));
    } else if !matches!(me.role(), v1::Role::Admin | v1::Role::Unspecified) {
        let expiry = match me.expire_time {
            0 => String::new(),
            time => format!(", or expires at {}", human::moment(time)),
        };
        note(format!(
            "A key that you add stops working when {} {} is revoked{expiry}.",
            me.credential, me.name
        ));
    }
    Ok(())
}

/// What somebody who has signed in can expect of a key that they have added.
fn describe_terms(key: &v1::SshKey, me: &v1::WhoAmIResponse) -> String {
    let id = &key.id;
    let is_own = key.owner.as_ref().zip(me.owner.as_ref()).is_some_and(|(owner, me)| owner.id == me.id);
    if !is_own || key.expire_time == 0 {
        return format!(
            "Key {id} belongs to {}, and does not depend on your sign-in.",
            human::owner(key.owner.as_ref())
        );
    }
    let boxes = if key.personal {
        ""
    } else {
        " It keeps the boxes that it had, which your other keys do not reach."
    };
    format!("Key {id} works until {}, and each sign-in extends that.{boxes}", human::moment(key.expire_time))
}

/// The keys that an ID, a fingerprint or a file names.
async fn ids_of(key: String) -> Result<Vec<String>, CliError> {
    Ok(match parse_id(&key).or_else(|| from_fingerprint(&key).as_ref().map(ssh_key::id)) {
        Some(id) => vec![id],
        None if key == "-" || Path::new(&key).exists() => {
            read_keys(key.into()).await?.into_iter().map(|(id, _)| id).collect()
        }
        // The argument is not repeated, because it may be a private key.
        None => {
            return Err(CliError::Usage(
                "expected a key ID of 16 hex digits, a fingerprint that starts with SHA256:, or an existing file; see \
                 `sandkeeper ssh-key list -A`"
                    .to_owned(),
            ));
        }
    })
}

/// Removes every key that it can, and returns the last error.
async fn remove(key: String, request_id: Option<String>, context: &Context) -> Result<(), CliError> {
    let ids = ids_of(key).await?;
    let mut failure = None;
    for id in &ids {
        // Each removal is a request of its own, and needs its own ID.
        let request_id = match &request_id {
            Some(chosen) if ids.len() > 1 => format!("{chosen}-{id}"),
            chosen => chosen.clone().unwrap_or_default(),
        };
        let namespace = context.chosen_namespace().unwrap_or_default();
        match context
            .client
            .remove_ssh_key(v1::RemoveSshKeyRequest { request_id, namespace, id: id.clone() })
            .await
        {
            Ok(response) => context.output.item(&response, |_| format!("removed SSH key {id}"))?,
            Err(error) if error.is(Reason::SshKeyNotFound) => {
                if let Some(earlier) = &failure {
                    note(format!("error: {earlier}"));
                }
                failure = Some(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    failure.map_or(Ok(()), |error| Err(error.into()))
}

async fn read_keys(file: PathBuf) -> Result<Vec<(String, String)>, CliError> {
    let read = move || {
        let name = file.to_string_lossy();
        if name.contains("PRIVATE KEY") || name.contains(" AAAA") {
            bail!("expected a file, but got a key; give its file, or pipe the public key to `-`");
        }
        keys_in(&text_file::read(&file, MAX_FILE_BYTES)?, &text_file::name(&file))
    };
    let keys = try_blocking(read).await.context("cannot read the key file")?;
    keys.map_err(|error| CliError::Usage(format!("{error:#}")))
}

/// The ids and lines of the distinct keys in a file. Any invalid line rejects the whole file.
fn keys_in(text: &str, name: &str) -> anyhow::Result<Vec<(String, String)>> {
    check_format(text).map_err(|error| anyhow!("{name} {error}"))?;
    let mut keys = Vec::new();
    for (line, number) in text.lines().flat_map(|line| line.split('\r')).zip(1..) {
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let key = parse(line).map_err(|error| anyhow!("{name}: line {number} {error}"))?;
        let id = ssh_key::id(&key.digest);
        if keys.iter().all(|(other, _)| *other != id) {
            keys.push((id, line.to_owned()));
        }
    }
    if keys.is_empty() {
        bail!("{name} contains no public key");
    }
    Ok(keys)
}

fn rows(keys: &[v1::SshKey]) -> String {
    let now = unix_time::now_nanos();
    let row = |key: &v1::SshKey| {
        vec![
            key.id.clone(),
            key.namespace.clone(),
            key.algorithm.clone(),
            key.fingerprint.clone(),
            roles::grants(key.grants()),
            human::age(key.create_time, now),
            match key {
                // All keys of a person share the same boxes.
                _ if !key.boxes_of.is_empty() && !key.personal => {
                    format!("{} (boxes of {})", human::or_none(&key.comment), key.boxes_of)
                }
                v1::SshKey { signed_up: true, .. } => "(signed up)".to_owned(),
                v1::SshKey { unverified: true, .. } => {
                    format!("{} (unverified)", human::or_none(&key.comment))
                }
                _ => human::or_none(&key.comment),
            },
            human::or_none(&human::owner(key.owner.as_ref())),
            human::until(key.expire_time, now),
        ]
    };
    output::table(
        &["ID", "NAMESPACE", "ALGORITHM", "FINGERPRINT", "GRANTS", "AGE", "COMMENT", "OWNER", "EXPIRES"],
        keys.iter().map(row),
    )
}
