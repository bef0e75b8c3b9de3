//! `--agent-config`: further settings for the agents of `dev` and `setup`.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::{Args, Command};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::text_file;
use toml::{Table, Value};

use super::args::AgentArgs;
use crate::settings;

/// The settings that tie an agent to its cluster.
const RESERVED: [&str; 5] = ["agent_id", "data_dir", "servers", "tls_dir", "join_token_file"];
/// The settings that are relative to their file.
const PATHS: [&str; 4] = ["network_ca", "qemu", "registry_config", "vm_kernel"];

/// A valid settings file.
#[derive(Clone, Debug)]
pub struct ExtraSettings {
    /// Its absolute path.
    pub path: PathBuf,
    pub args: AgentArgs,
    /// With the usual spelling of each key, and with absolute paths.
    pub table: Table,
}

impl ExtraSettings {
    /// Blocks.
    pub fn read(path: &Path) -> Result<Self, CliError> {
        if text_file::is_stream(path) {
            return Err(CliError::Usage("--agent-config needs a regular file".to_owned()));
        }
        let path = std::path::absolute(path)?;
        let mut args = settings::arguments::<AgentArgs>(&path)?.args;
        let origins = settings::read(Some(&path), |file| args.fill_from(&mut Vec::new(), file))?;
        // The parser's error would quote the line, which may have a password.
        let written = text_file::read(&path, settings::MAX_BYTES)?.parse::<Table>();
        let written = written.map_err(|error| anyhow!("{}: {}", path.display(), error.message()))?;
        let mut table: Table =
            written.into_iter().map(|(key, value)| (key.replace('-', "_"), value)).collect();
        if let Some(key) = RESERVED.into_iter().find(|key| table.contains_key(*key)) {
            return Err(origins.error(key, "this command sets it for each agent; remove it from the file"));
        }
        for key in PATHS {
            if let Some(Value::String(relative)) = table.get_mut(key) {
                *relative = path.with_file_name(&*relative).display().to_string();
            }
        }
        if let Some(dirs) = table.get_mut("cdi_dirs") {
            *dirs = args
                .cdi_dirs
                .iter()
                .flatten()
                .map(|dir| dir.display().to_string())
                .collect::<Vec<_>>()
                .into();
        }
        // A label such as 1.10 must stay as typed.
        if table.remove("labels").or(table.remove("label")).is_some() {
            let labels =
                args.labels.iter().flatten().map(|(key, value)| (key.clone(), value.as_str().into()));
            table.insert("labels".to_owned(), Value::Table(labels.collect()));
        }
        Ok(Self { path, args, table })
    }
}

/// Where an error of the command `T` names a flag that only `sandkeeper agent` has, this names its setting instead.
pub fn name_settings<T: Args>(error: CliError) -> CliError {
    let CliError::Failed(error) = error else { return error };
    let own = T::augment_args(Command::new("own"));
    let agent = AgentArgs::augment_args(Command::new("agent"));
    let replace = |piece: &str| {
        let end = piece.find(|c: char| !c.is_ascii_lowercase() && c != '-').unwrap_or(piece.len());
        let flag = piece[..end].strip_prefix("--")?;
        let key = agent.get_arguments().find(|arg| arg.get_long() == Some(flag))?.get_id().as_str();
        let is_own = own.get_arguments().any(|arg| arg.get_long() == Some(flag));
        (!is_own && !RESERVED.contains(&key)).then(|| format!("--agent-config's `{key}`{}", &piece[end..]))
    };
    let mut text = String::new();
    // A quoted command has its own flags.
    for (index, part) in format!("{error:#}").split_inclusive('`').enumerate() {
        let is_command = index % 2 == 1;
        for piece in part.split_inclusive([' ', '(']) {
            text += replace(piece).filter(|_| !is_command).as_deref().unwrap_or(piece);
        }
    }
    anyhow!(text).into()
}
