//! The settings of Judge0's API, which `dev` has too.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, Entry, ParseError};
use sandkeeper_gateway::languages::Languages;
use sandkeeper_gateway::{CallbackHost, Judge0Config};

use crate::settings::{Origins, SettingsFile, path_value};

/// The settings of the routes under `/judge0`.
#[derive(Args, Clone, Debug, Default)]
#[allow(clippy::struct_field_names, reason = "they are the names of the flags")]
pub struct Judge0Args {
    /// Template that runs Judge0 submissions: one in the namespace of their token, or a shared one [default: judge]
    #[arg(long, env = "SANDKEEPER_JUDGE0_TEMPLATE", value_name = "[NAMESPACE/]NAME", value_parser = template, hide_env_values = true, help_heading = "Judge0")]
    judge0_template: Option<String>,
    /// TOML file that adds languages, or replaces built-in ones
    #[arg(long, env = "SANDKEEPER_JUDGE0_LANGUAGES_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true, help_heading = "Judge0")]
    pub(super) judge0_languages_file: Option<PathBuf>,
    /// Hosts that a callback_url may name, separated by commas [default: none]
    #[arg(long, env = "SANDKEEPER_JUDGE0_CALLBACK_HOSTS", value_name = "HOST[:PORT]", value_parser = parse::entry(str::parse::<CallbackHost>), value_delimiter = ',', hide_env_values = true, help_heading = "Judge0")]
    judge0_callback_hosts: Vec<Entry<CallbackHost>>,
    /// Let submissions set enable_network
    #[arg(long, env = "SANDKEEPER_JUDGE0_ALLOW_NETWORK", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse::boolean, hide_env_values = true, help_heading = "Judge0")]
    judge0_allow_network: Option<bool>,
    /// How long a finished submission is kept, up to 24h [default: 1h]
    #[arg(long, env = "SANDKEEPER_JUDGE0_RETENTION", value_name = "DURATION", value_parser = retention, hide_env_values = true, help_heading = "Judge0")]
    judge0_retention: Option<Duration>,
}

impl Judge0Args {
    /// Fills the settings that no flag or variable has set.
    pub(super) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.value(&mut self.judge0_template, "judge0_template", template);
        file.path(&mut self.judge0_languages_file, "judge0_languages_file");
        file.list(&mut self.judge0_callback_hosts, "judge0_callback_hosts", str::parse);
        file.boolean(&mut self.judge0_allow_network, "judge0_allow_network");
        file.value(&mut self.judge0_retention, "judge0_retention", retention);
    }

    /// The key and the value of each setting that is set.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> {
        let hosts: Vec<_> = self.judge0_callback_hosts.iter().flatten().map(ToString::to_string).collect();
        let all = [
            ("judge0_template", self.judge0_template.clone()),
            ("judge0_languages_file", self.judge0_languages_file.as_deref().map(path_value)),
            ("judge0_callback_hosts", (!hosts.is_empty()).then(|| hosts.join(","))),
            ("judge0_allow_network", self.judge0_allow_network.map(|allow| allow.to_string())),
            ("judge0_retention", self.judge0_retention.map(|time| format!("{}ms", time.as_millis()))),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    /// Reads the languages file, and returns the settings.
    pub fn config(&self, origins: &Origins) -> Result<Judge0Config, CliError> {
        let mut config = Judge0Config::default();
        if let Some(path) = &self.judge0_languages_file {
            config.languages = Languages::with_file(path)
                .map_err(|problem| origins.error("judge0_languages_file", problem))?;
        }
        config.template = self.judge0_template.clone().unwrap_or(config.template);
        config.callback_hosts = self.judge0_callback_hosts.iter().flatten().cloned().collect();
        config.allow_network = self.judge0_allow_network == Some(true);
        config.retention = self.judge0_retention;
        Ok(config)
    }
}

fn template(text: &str) -> Result<String, ParseError> {
    super::ssh::template(text).map(|_| text.to_owned())
}

fn retention(text: &str) -> Result<Duration, ParseError> {
    Some(parse::duration(text)?)
        .filter(|time| (Duration::from_secs(1)..=Duration::from_hours(24)).contains(time))
        .ok_or_else(|| "must be from 1s to 24h".into())
}
