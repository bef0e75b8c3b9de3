//! How `dev` starts one service: its settings file, its command line and its environment.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::Context as _;
use sandkeeper_redaction::shell_word;
use tokio::process::Command;
use toml::{Table, Value};

/// The directory of the settings files, below the cluster's.
const SETTINGS_DIR: &str = "settings";

/// A subcommand of this binary, to be run as a child.
#[derive(Clone, Debug)]
pub struct Program {
    /// The name of the child, of its settings file and of its log.
    pub name: String,
    /// The content of its settings file, with the keys that `setup` writes too.
    pub settings: Table,
    /// Added to its environment.
    pub variables: BTreeMap<String, String>,
    settings_file: PathBuf,
    args: Vec<String>,
    secrets: Vec<Secret>,
}

/// A setting that is passed in the environment, so that no file, process list or printed command has its value.
#[derive(Clone, Debug)]
pub struct Secret {
    pub flag: &'static str,
    pub variable: &'static str,
    pub value: String,
}

impl Program {
    /// Creates a program that runs `subcommand` without arguments, for the cluster in `root`.
    pub fn new(root: &Path, name: &str, subcommand: &str) -> Self {
        Self {
            name: name.to_owned(),
            settings: Table::new(),
            variables: BTreeMap::new(),
            settings_file: root.join(SETTINGS_DIR).join(format!("{name}.toml")),
            args: vec![subcommand.to_owned()],
            secrets: Vec::new(),
        }
    }

    /// Adds a setting, spelled as the value of its flag would be.
    pub fn set(&mut self, key: &str, value: impl Display) {
        self.settings.insert(key.to_owned(), Value::String(value.to_string()));
    }

    /// Adds several settings with [`Self::set`].
    pub fn set_all(&mut self, settings: impl IntoIterator<Item = (&'static str, String)>) {
        for (key, value) in settings {
            self.set(key, value);
        }
    }

    /// Adds a flag and its value.
    pub fn arg(&mut self, flag: &str, value: impl Display) {
        self.args.extend([flag.to_owned(), value.to_string()]);
    }

    /// Adds the flag that names the settings file.
    pub fn pass_settings_with(&mut self, flag: &str) {
        self.arg(flag, self.settings_file.clone().display());
    }

    pub fn add_secret(&mut self, secret: Secret) {
        self.secrets.push(secret);
    }

    /// The arguments with which a user restarts it, quoted for a shell.
    pub fn arguments(&self) -> String {
        let secrets = self.secrets.iter().map(|secret| format!("{} \"${}\"", secret.flag, secret.variable));
        self.args.iter().map(|argument| shell_word(argument)).chain(secrets).collect::<Vec<_>>().join(" ")
    }

    /// Writes the settings file, and gives `command` the arguments and the environment. Blocks.
    pub fn configure(&self, command: &mut Command) -> anyhow::Result<()> {
        let path = &self.settings_file;
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            // Every start writes it again, so it need not be durable.
            fs::write(path, self.settings.to_string())
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        command.args(&self.args).args(["--exit-with-parent", &std::process::id().to_string()]);
        // The user's variables are meant for the command line, and would override the settings file.
        let inherited = env::vars_os().map(|(name, _)| name);
        for name in inherited.filter(|name| name.to_string_lossy().starts_with("SANDKEEPER_")) {
            command.env_remove(name);
        }
        command.env_remove("RUST_LOG");
        command.envs(&self.variables);
        command.envs(self.secrets.iter().map(|secret| (secret.variable, &secret.value)));
        Ok(())
    }
}
