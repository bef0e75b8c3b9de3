//! The services that are installed on this machine: their units, settings and certificates.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::unistd::geteuid;
use sandkeeper_agent::AgentConfig;
use sandkeeper_agent::internal::learned_servers;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_daemons::settings::{Arguments, arguments};
use sandkeeper_daemons::{agent, gateway, server};
use sandkeeper_pki::CertificateInfo;
use sandkeeper_pki::files::CERTIFICATE;
use sandkeeper_setup::layout::ADMIN;

use super::finding::{Finding, Status, reason};
use super::probe::{Probed, Prober};

const ROLES: [&str; 3] = ["server", "agent", "gateway"];
const PROPERTIES: &str = "--property=ActiveState,SubState,UnitFileState,ExecStart,LimitNOFILE";
/// A certificate gets a warning when its renewal is overdue, and it expires within this time.
const EXPIRY_WARNING: Duration = Duration::from_hours(30 * 24);

/// What runs on this machine.
#[derive(Default)]
pub struct Installation {
    /// Whether there are services, even if their settings are unreadable.
    pub exists: bool,
    /// Those whose settings are valid. A control node comes first.
    pub services: Vec<Service>,
    /// The lowest limit on open files among the units.
    pub open_files: Option<u64>,
    /// Whether `setup` has left an admin's certificate for the units' cluster.
    pub has_admin: bool,
    /// The agent's settings file.
    pub agent_file: Option<PathBuf>,
    /// The settings file of each service, with its role.
    pub files: Vec<(&'static str, PathBuf)>,
    findings: Vec<Finding>,
}

/// What the checks need from a settings file.
#[derive(Default)]
pub struct Service {
    pub data_dir: Option<PathBuf>,
    pub listeners: Vec<SocketAddr>,
    /// The API addresses of the control nodes that it uses, or its own.
    pub servers: Vec<String>,
    /// The members' API addresses, as an agent has learned them.
    pub learned: Vec<String>,
    pub uses_tls: bool,
    pub agent: Option<AgentConfig>,
    certificate: Option<PathBuf>,
    lacks_store: bool,
}

/// The output of `systemctl show`.
struct Unit(String);

impl Installation {
    /// Finds the services in `dir`, or else those of systemd. The package installs example settings on every machine, so
    /// a file in the default place proves nothing.
    pub async fn find(dir: Option<PathBuf>, prober: Prober) -> Result<Self, CliError> {
        let mut found = Self::default();
        let files = match dir {
            Some(dir) => prober
                .run(move || files_in(&dir))
                .await
                .map_err(|error| CliError::Usage(error.to_string()))?,
            None => found.add_units(prober).await,
        };
        found.exists |= !files.is_empty();
        found.files.clone_from(&files);
        for (role, file) in files {
            let name = file.display().to_string();
            if role == "agent" {
                found.agent_file = Some(file.clone());
            }
            match prober.run(move || Service::read(role, &file).map_err(|error| reason(&error))).await {
                Ok(service) => {
                    found.services.push(service);
                    found.findings.push(Finding::ok("settings", format!("{name} is valid")));
                }
                Err(error) => {
                    let remedy = format!("Correct {name}, and restart the {role}.");
                    found.findings.push(Finding::new("settings", Status::Error, error, remedy));
                }
            }
        }
        Ok(found)
    }

    /// Returns the settings file of each unit that is in use.
    async fn add_units(&mut self, prober: Prober) -> Vec<(&'static str, PathBuf)> {
        let mut files = Vec::new();
        for role in ROLES {
            let name = format!("sandkeeper-{role}");
            let unit = match prober.systemd("systemctl", &["show", PROPERTIES, &name]).await {
                None => break,
                Some(Ok(text)) => Unit(text),
                Some(Err(error)) => {
                    let remedy = "Name the services' settings with --config-dir.";
                    self.findings.push(Finding::new("service", Status::Warning, error, remedy));
                    break;
                }
            };
            let Some(finding) = unit.judge(&name) else { continue };
            self.exists = true;
            self.findings.push(finding);
            self.open_files =
                self.open_files.into_iter().chain(unit.get("LimitNOFILE").parse::<u64>().ok()).min();
            if let Some(file) = unit.settings_file() {
                files.push((role, PathBuf::from(file)));
            } else {
                let message = format!("not checked, because {name} has no --config");
                let remedy = "Move its flags to a settings file.";
                self.findings.push(Finding::new("settings", Status::Note, message, remedy));
            }
        }
        if !files.is_empty() && !geteuid().is_root() {
            let message = "only root can check the services' settings, runtime and firewall";
            self.findings.push(Finding::new(
                "settings",
                Status::Warning,
                message,
                "Run `sudo sandkeeper doctor`.",
            ));
            files.clear();
        }
        let has_admin = prober.run_infallible(|| Path::new(ADMIN).join(CERTIFICATE).exists()).await;
        self.has_admin = !files.is_empty() && has_admin == Ok(true);
        files
    }

    pub fn agent(&self) -> Option<&AgentConfig> {
        self.services.iter().find_map(|service| service.agent.as_ref())
    }

    pub async fn check(&self, prober: Prober) -> Vec<Finding> {
        let mut findings = self.findings.clone();
        if self.services.iter().any(|service| service.lacks_store) {
            let message = "the control node names no volume store, which image builds and checkpoints need";
            let remedy = "Set volume_store on every control node.";
            findings.push(Finding::new("settings", Status::Warning, message, remedy));
        }
        let admin = self.has_admin.then(|| Path::new(ADMIN).join(CERTIFICATE));
        for path in self.services.iter().filter_map(|service| service.certificate.clone()).chain(admin) {
            let name = path.display().to_string();
            let read = move || {
                let pem = fs::read_to_string(path).map_err(|error| error.to_string())?;
                CertificateInfo::from_pem(&pem).map_err(|error| error.to_string())
            };
            findings.push(certificate(&name, prober.run(read).await, SystemTime::now()));
        }
        findings
    }
}

fn files_in(dir: &Path) -> Result<Vec<(&'static str, PathBuf)>, String> {
    let mut files = ROLES.map(|role| (role, dir.join(format!("{role}.toml")))).to_vec();
    // A file that cannot be examined stays, so that reading it reports why.
    files.retain(|(_, file)| file.try_exists().unwrap_or(true));
    if files.is_empty() {
        return Err(format!(
            "--config-dir: {} has no server.toml, agent.toml or gateway.toml",
            dir.display()
        ));
    }
    Ok(files)
}

impl Service {
    /// Reads the file with the service's own code. Blocks.
    fn read(role: &str, file: &Path) -> Result<Self, CliError> {
        Ok(match role {
            "server" => {
                let config = server::check_settings(arguments(file)?.args)?;
                Self {
                    data_dir: Some(config.data_dir),
                    listeners: vec![config.listen_api, config.listen_peer],
                    servers: vec![config.advertise_api],
                    learned: Vec::new(),
                    uses_tls: config.tls_dir.is_some(),
                    agent: None,
                    lacks_store: config.volume_store.is_none(),
                    certificate: config.tls_dir.map(|dir| dir.join(CERTIFICATE)),
                }
            }
            "agent" => {
                let Arguments { args, globals } = arguments(file)?;
                let config = agent::check_settings(args, &globals)?;
                Self {
                    data_dir: Some(config.data_dir.clone()),
                    listeners: Vec::new(),
                    servers: config.servers.clone(),
                    learned: learned_servers(&config),
                    uses_tls: config.tls.dir.is_some(),
                    certificate: config.tls.dir.as_ref().map(|dir| dir.join(CERTIFICATE)),
                    agent: Some(config),
                    lacks_store: false,
                }
            }
            _ => {
                let Arguments { args, mut globals } = arguments(file)?;
                let gateway::Listener { address, certificate } = gateway::check_settings(args, &mut globals)?;
                let servers = globals.servers();
                let uses_tls = globals.credentials.uses_tls();
                Self { listeners: vec![address], servers, uses_tls, certificate, ..Self::default() }
            }
        })
    }
}

impl Unit {
    fn get(&self, property: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(property)?.strip_prefix('=')).unwrap_or_default()
    }

    fn settings_file(&self) -> Option<&str> {
        self.get("ExecStart").split([' ', '=']).skip_while(|word| *word != "--config").nth(1)
    }

    /// `None`: this machine does not use the unit.
    fn judge(&self, name: &str) -> Option<Finding> {
        Some(match (self.get("ActiveState"), self.get("UnitFileState").starts_with("enabled")) {
            ("inactive" | "", false) => return None,
            ("active" | "reloading", true) => Finding::ok("service", format!("{name} is running")),
            ("active" | "reloading", false) => Finding::new(
                "service",
                Status::Warning,
                format!("{name} will not start after a reboot"),
                format!("Run `systemctl enable {name}`."),
            ),
            _ => Finding::new(
                "service",
                Status::Error,
                format!("{name} is not running ({})", self.get("SubState")),
                format!(
                    "Find the cause with `journalctl -u {name} -n 20`, and then run `systemctl restart {name}`."
                ),
            ),
        })
    }
}

fn certificate(name: &str, info: Probed<CertificateInfo>, now: SystemTime) -> Finding {
    const RENEW: &str = "Replace it, or repeat `sandkeeper setup` if that issued it. A node or an agent may need a new join token.";
    let (status, what, remedy) = match info {
        Err(error) => (Status::Error, format!("is unusable: {error}"), RENEW),
        Ok(info) if info.not_before > now => (
            Status::Error,
            "is not valid yet".to_owned(),
            "Correct this machine's clock. If that is right, repeat `sandkeeper setup`.",
        ),
        Ok(info) => match info.not_after.duration_since(now) {
            Err(past) => (Status::Error, format!("expired {} ago", human::duration(past.duration())), RENEW),
            Ok(left) if left < EXPIRY_WARNING.min(info.lifetime() / 4) => {
                (Status::Warning, format!("expires in {}", human::duration(left)), RENEW)
            }
            Ok(left) => (Status::Ok, format!("is valid for {}", human::duration(left)), ""),
        },
    };
    Finding::new("certificate", status, format!("{name} {what}"), remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_counts_if_it_is_enabled_or_was_started() {
        for (active, file, expected) in [
            ("inactive", "disabled", None),
            ("inactive", "", None),
            ("inactive", "enabled", Some(Status::Error)),
            ("activating", "enabled", Some(Status::Error)),
            ("failed", "disabled", Some(Status::Error)),
            ("active", "disabled", Some(Status::Warning)),
            ("active", "enabled", Some(Status::Ok)),
        ] {
            let unit = Unit(format!("ActiveState={active}\nUnitFileState={file}"));
            assert_eq!(unit.judge("a").map(|finding| finding.status), expected, "{active} {file}");
        }
        let unit =
            Unit("ExecStart={ path=/bin/s ; argv[]=/bin/s agent --config /a.toml ; pid=0 }".to_owned());
        assert_eq!(unit.settings_file(), Some("/a.toml"));
    }
}
