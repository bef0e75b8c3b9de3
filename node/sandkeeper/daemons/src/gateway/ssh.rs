//! The settings of the gateway's SSH server, which `dev` has too.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, IdleAction, ParseError};
use sandkeeper_cli_base::text_file;
use sandkeeper_client::v1;
use sandkeeper_gateway::{HostKey, SshConfig};

use crate::settings::{Origins, SettingsFile, path_value};

const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7604);
const DEFAULT_SIGNUP_BOXES: u64 = 3;
const MAX_IDLE_TIMEOUT: Duration = Duration::from_hours(30 * 24);
const MAX_KEY_BYTES: u64 = 64 * 1024;

/// The settings of the SSH server.
#[derive(Args, Clone, Debug, Default)]
pub struct SshArgs {
    /// Serve SSH, and create each user's boxes from this template. It may be created later
    #[arg(long, env = "SANDKEEPER_SSH_TEMPLATE", value_name = "[NAMESPACE/]NAME", value_parser = template, hide_env_values = true, help_heading = "SSH")]
    pub ssh_template: Option<v1::TemplateRef>,
    /// Address to listen on for SSH [default: 127.0.0.1:7604; for dev, the base port plus 4]
    #[arg(long, env = "SANDKEEPER_SSH_LISTEN", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true, help_heading = "SSH")]
    pub ssh_listen: Option<SocketAddr>,
    /// Private key file to use as the host key, without a passphrase [default: the cluster's host key]
    #[arg(long, env = "SANDKEEPER_SSH_HOST_KEY_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true, help_heading = "SSH")]
    pub(super) ssh_host_key_file: Option<PathBuf>,
    /// Suspend or stop a new box this long after its last connection has closed [default: 5m]
    #[arg(long, env = "SANDKEEPER_IDLE_TIMEOUT", value_name = "DURATION", value_parser = idle_timeout, hide_env_values = true, help_heading = "SSH")]
    idle_timeout: Option<Duration>,
    /// What to do after --idle-timeout [default: suspend]
    #[arg(
        long,
        env = "SANDKEEPER_IDLE_ACTION",
        value_enum,
        value_name = "ACTION",
        hide_env_values = true,
        help_heading = "SSH"
    )]
    idle_action: Option<IdleAction>,
    /// Logins per minute from one address. A failed login counts as ten [default: 600]
    #[arg(long, env = "SANDKEEPER_SSH_LOGIN_RATE", value_name = "COUNT", value_parser = positive, hide_env_values = true, help_heading = "SSH")]
    ssh_login_rate: Option<NonZeroU32>,
    /// Connections, and as many channels, that the namespaces share. One key gets a 64th of the connections [default: 4096]
    #[arg(long, env = "SANDKEEPER_SSH_MAX_CONNECTIONS", value_name = "COUNT", value_parser = pool_size, hide_env_values = true, help_heading = "SSH")]
    ssh_max_connections: Option<NonZeroU32>,
    /// Let any key log in. An unknown key gets a namespace of its own, with a quota
    #[arg(
        long,
        env = "SANDKEEPER_SSH_OPEN_SIGNUP",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "BOOL",
        value_parser = parse::boolean,
        hide_env_values = true,
        help_heading = "SSH"
    )]
    ssh_open_signup: Option<bool>,
    /// Signups per hour from one address [default: 20]
    #[arg(long, env = "SANDKEEPER_SSH_SIGNUP_RATE", value_name = "COUNT", value_parser = positive, hide_env_values = true, help_heading = "SSH")]
    ssh_signup_rate: Option<NonZeroU32>,
    /// Quota of a key that signs up: its number of boxes [default: 3]
    #[arg(long, env = "SANDKEEPER_SSH_SIGNUP_BOXES", value_name = "COUNT", value_parser = positive, hide_env_values = true, help_heading = "SSH")]
    ssh_signup_boxes: Option<NonZeroU32>,
    /// Quota of a key that signs up: the total CPU of its boxes. The template must set --cpu [default: unlimited]
    #[arg(long, env = "SANDKEEPER_SSH_SIGNUP_CPU", value_name = "CPUS", value_parser = parse::cpu, hide_env_values = true, help_heading = "SSH")]
    ssh_signup_cpu: Option<u64>,
    /// Quota of a key that signs up: the total memory of its boxes. The template must set --memory [default: unlimited]
    #[arg(long, env = "SANDKEEPER_SSH_SIGNUP_MEMORY", value_name = "SIZE", value_parser = parse::size, hide_env_values = true, help_heading = "SSH")]
    ssh_signup_memory: Option<u64>,
    /// Quota of a key that signs up: the total size of its volumes [default: unlimited]
    #[arg(long, env = "SANDKEEPER_SSH_SIGNUP_STORAGE", value_name = "SIZE", value_parser = parse::size, hide_env_values = true, help_heading = "SSH")]
    ssh_signup_storage: Option<u64>,
}

/// The checked settings.
#[derive(Debug)]
pub struct SshSettings {
    pub address: SocketAddr,
    pub config: SshConfig,
}

impl SshArgs {
    /// Fills the settings that no flag or variable has set.
    pub(super) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.value(&mut self.ssh_template, "ssh_template", template);
        file.value(&mut self.ssh_listen, "ssh_listen", parse::listen_address);
        file.path(&mut self.ssh_host_key_file, "ssh_host_key_file");
        file.value(&mut self.idle_timeout, "idle_timeout", idle_timeout);
        file.value(&mut self.idle_action, "idle_action", parse::choice);
        file.value(&mut self.ssh_login_rate, "ssh_login_rate", positive);
        file.value(&mut self.ssh_max_connections, "ssh_max_connections", pool_size);
        file.boolean(&mut self.ssh_open_signup, "ssh_open_signup");
        file.value(&mut self.ssh_signup_rate, "ssh_signup_rate", positive);
        file.value(&mut self.ssh_signup_boxes, "ssh_signup_boxes", positive);
        file.value(&mut self.ssh_signup_cpu, "ssh_signup_cpu", parse::cpu);
        file.value(&mut self.ssh_signup_memory, "ssh_signup_memory", parse::size);
        file.value(&mut self.ssh_signup_storage, "ssh_signup_storage", parse::size);
    }

    /// The key and the value of each setting that is set.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> {
        let action = |action| if action == IdleAction::Stop { "stop" } else { "suspend" };
        let all = [
            ("ssh_template", self.ssh_template.as_ref().map(|it| format!("{}/{}", it.namespace, it.name))),
            ("ssh_listen", self.ssh_listen.map(|address| address.to_string())),
            ("ssh_host_key_file", self.ssh_host_key_file.as_deref().map(path_value)),
            ("idle_timeout", self.idle_timeout.map(|time| format!("{}ms", time.as_millis()))),
            ("idle_action", self.idle_action.map(action).map(str::to_owned)),
            ("ssh_login_rate", self.ssh_login_rate.map(|count| count.to_string())),
            ("ssh_max_connections", self.ssh_max_connections.map(|count| count.to_string())),
            ("ssh_open_signup", self.has_open_signup().then(|| true.to_string())),
            ("ssh_signup_rate", self.ssh_signup_rate.map(|count| count.to_string())),
            ("ssh_signup_boxes", self.ssh_signup_boxes.map(|count| count.to_string())),
            ("ssh_signup_cpu", self.ssh_signup_cpu.map(|millis| format!("{millis}m"))),
            ("ssh_signup_memory", self.ssh_signup_memory.map(|bytes| format!("{bytes}B"))),
            ("ssh_signup_storage", self.ssh_signup_storage.map(|bytes| format!("{bytes}B"))),
        ];
        all.into_iter().filter_map(|(key, value)| Some((key, value?)))
    }

    /// Whether unknown keys may log in.
    pub fn has_open_signup(&self) -> bool {
        self.ssh_open_signup == Some(true)
    }

    /// Checks the settings, and returns them with the address to listen on. `None`: SSH is off.
    pub fn config(&self, origins: &Origins) -> Result<Option<SshSettings>, CliError> {
        let mut keys = self.settings().map(|(key, _)| key);
        let Some(template) = self.ssh_template.clone() else {
            return keys.next().map_or(Ok(None), |key| Err(origins.error(key, "needs --ssh-template")));
        };
        // An explicit `false` closes the signup for a while, and may leave its settings in place.
        if self.ssh_open_signup.is_none()
            && let Some(key) = keys.find(|key| key.starts_with("ssh_signup_"))
        {
            return Err(origins.error(key, "needs --ssh-open-signup"));
        }
        let mut config = SshConfig::new(template);
        config.idle_timeout = self.idle_timeout.unwrap_or(config.idle_timeout);
        if self.idle_action == Some(IdleAction::Stop) {
            config.idle_action = v1::IdleAction::Stop;
        }
        config.login_rate = self.ssh_login_rate.unwrap_or(config.login_rate);
        config.max_connections = self.ssh_max_connections.unwrap_or(config.max_connections);
        config.signup_rate = self.ssh_signup_rate.unwrap_or(config.signup_rate);
        config.signup_quota = self.has_open_signup().then(|| v1::QuotaLimits {
            sandboxes: Some(self.ssh_signup_boxes.map_or(DEFAULT_SIGNUP_BOXES, |count| count.get().into())),
            cpu_millis: self.ssh_signup_cpu,
            memory_bytes: self.ssh_signup_memory,
            storage_bytes: self.ssh_signup_storage,
            devices: None,
        });
        let host_key = self.ssh_host_key_file.as_deref().map(read_host_key).transpose();
        config.host_key = host_key.map_err(|problem| origins.error("ssh_host_key_file", problem))?;
        Ok(Some(SshSettings { address: self.ssh_listen.unwrap_or(DEFAULT_LISTEN), config }))
    }
}

fn read_host_key(path: &Path) -> Result<HostKey, String> {
    let text = text_file::read(path, MAX_KEY_BYTES).map_err(|error| format!("{error:#}"))?;
    HostKey::from_openssh(&text).map_err(|error| format!("cannot use {}: {error}", path.display()))
}

pub(super) fn template(text: &str) -> Result<v1::TemplateRef, ParseError> {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    let is_name = |name: &str| parse::is_dns_label(name) && name == name.to_ascii_lowercase();
    if !(is_name(namespace) && is_name(name)) {
        return Err("expected NAME or NAMESPACE/NAME, of lowercase letters, digits and hyphens".into());
    }
    Ok(v1::TemplateRef { namespace: namespace.to_owned(), name: name.to_owned() })
}

fn idle_timeout(text: &str) -> Result<Duration, ParseError> {
    Some(parse::duration(text)?)
        .filter(|time| (Duration::from_secs(1)..=MAX_IDLE_TIMEOUT).contains(time))
        .ok_or_else(|| "must be from 1s to 30d".into())
}

/// The size of something that namespaces share. A smaller one would leave a namespace nothing.
pub(super) fn pool_size(text: &str) -> Result<NonZeroU32, ParseError> {
    Some(positive(text)?)
        .filter(|count| (16..=1_000_000).contains(&count.get()))
        .ok_or_else(|| "must be from 16 to 1000000".into())
}

fn positive(text: &str) -> Result<NonZeroU32, ParseError> {
    parse::typed(text, "a positive number")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        ssh: SshArgs,
    }

    fn parsed(flags: &str) -> Result<SshArgs, clap::Error> {
        Line::try_parse_from(format!("gateway {flags}").split(' ')).map(|line| line.ssh)
    }

    #[test]
    fn dev_can_pass_every_setting_on() {
        let given = parsed(
            "--ssh-template=team/box --ssh-listen=127.0.0.1:22 --ssh-host-key-file=/key --idle-timeout=90s \
             --idle-action=stop --ssh-login-rate=5 --ssh-open-signup --ssh-signup-rate=6 --ssh-signup-boxes=7 \
             --ssh-signup-cpu=1.5 --ssh-signup-memory=1GiB --ssh-signup-storage=2GiB --ssh-max-connections=99",
        )
        .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("gateway.toml");
        let lines: Vec<_> = given.settings().map(|(key, value)| format!("{key} = '{value}'")).collect();
        std::fs::write(&file, lines.join("\n")).unwrap();
        let mut passed = SshArgs::default();
        crate::settings::read(Some(&file), |file| passed.fill_from(file)).unwrap();
        assert_eq!(format!("{passed:?}"), format!("{given:?}"));
    }

    #[test]
    fn a_setting_without_effect_is_an_error() {
        for (flags, expected) in [
            ("--idle-timeout=1m", "needs --ssh-template"),
            ("--ssh-template=box --ssh-signup-boxes=1", "needs --ssh-open-signup"),
            ("--ssh-template=box --ssh-host-key-file=Cargo.toml", "not a private key"),
        ] {
            let error = parsed(flags).unwrap().config(&Origins::default()).unwrap_err();
            assert!(matches!(&error, CliError::Usage(text) if text.contains(expected)), "{error:?}");
        }
        for flags in ["--ssh-template=a/b/c", "--ssh-template=/b", "--ssh-template=B", "--idle-timeout=0s"] {
            assert!(parsed(flags).is_err(), "{flags}");
        }
    }
}
