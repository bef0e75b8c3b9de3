//! Decides which files to write. Pure.
//!
//! The first line of a generated file has a checksum of the rest. Setup replaces a file only if that still matches, or
//! if the file is an example as the package installed it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_pki::fingerprint;
use sandkeeper_store::StoreUrl;
use toml::Table;

use crate::args::HIDDEN;
use crate::choices::{Choices, Role};
use crate::facts::{Facts, Files};
use crate::layout::{
    CLIENT_ENV, DRAIN_UNIT, LOCAL_PROGRAM, LOCAL_STORE, PACKAGED_PROGRAM, RECORD, REFRESH_SERVICE,
    REFRESH_TIMER, SHUTDOWN_UNIT, SITE_ENV, STORE_ENV, Service, TRUSTED, USERS,
};
use crate::settings;
use crate::site::AUTHORITIES;

const UNITS: &str = "/etc/systemd/system";
/// The variables that are copied for each kind of store, by prefix. Other services of these vendors have keys too.
const STORE_VARIABLES: [(&str, &[&str]); 3] = [
    (
        "s3:",
        &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_REGION",
            "AWS_DEFAULT_REGION",
            "AWS_ENDPOINT",
            "AWS_ALLOW_HTTP",
        ],
    ),
    ("gs:", &["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT"]),
    ("az:", &["AZURE_STORAGE_", "AZURE_CLIENT_", "AZURE_TENANT_ID"]),
];

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Write,
    Unchanged,
    KeepEdited,
}

/// A generated file.
pub struct File {
    pub path: String,
    /// The contents after this run.
    pub text: String,
    pub action: Action,
    /// The service that must restart if the file changes.
    pub reader: Option<&'static Service>,
}

impl File {
    pub fn new(path: &str, body: &str, reader: Option<&'static Service>, files: Files) -> Result<Self> {
        let is_untouched = |old: &str| {
            old.split_once('\n').is_some_and(|(_, body)| with_checksum(body) == old)
                || reader.is_some_and(|service| service.example == old)
        };
        let new = with_checksum(body);
        let (action, text) = match files(path)? {
            Some(old) if old == new => (Action::Unchanged, old),
            Some(old) if !is_untouched(&old) => (Action::KeepEdited, old),
            _ => (Action::Write, new),
        };
        Ok(Self { path: path.to_owned(), text, action, reader })
    }

    /// Whether only root may read it.
    pub fn is_secret(&self) -> bool {
        [STORE_ENV, CLIENT_ENV, SITE_ENV].contains(&self.path.as_str())
            || (self.path == Service::AGENT.settings && self.text.contains('@'))
    }

    /// The services that must restart if it changes.
    pub fn readers(&self) -> Vec<&'static Service> {
        if self.path == SITE_ENV || self.path.starts_with(TRUSTED) {
            return vec![Service::SERVER, Service::AGENT];
        }
        self.reader.into_iter().collect()
    }
}

fn with_checksum(body: &str) -> String {
    let checksum = &fingerprint(body.as_bytes())[..16];
    format!(
        "# Written by `sandkeeper setup`, which keeps this file once you edit it. Checksum: {checksum}\n{body}"
    )
}

/// The files of a machine, and what follows from them.
#[derive(Default)]
pub struct Plan {
    pub files: Vec<File>,
    /// The listen addresses, each with its service and its setting.
    pub listeners: Vec<(&'static Service, String, SocketAddr)>,
    /// The variables that the control node gets for its stores.
    pub store_variables: Vec<(String, String)>,
}

impl Plan {
    pub fn new(choices: &Choices, earlier: Option<&Choices>, facts: &Facts, files: Files) -> Result<Self> {
        let mut plan = Self::default();
        for &service in choices.role.services() {
            let earlier = earlier.filter(|earlier| earlier.role.services().contains(&service));
            let earlier = earlier.map(|earlier| settings::for_service(service, earlier, facts));
            plan.add_settings(
                service,
                &settings::for_service(service, choices, facts),
                earlier.as_ref(),
                files,
            )?;
        }
        if choices.role != Role::Worker {
            plan.add_stores(&choices.stores(), facts, files)?;
            plan.add_timer(facts, files)?;
        }
        if choices.ephemeral {
            plan.add_drain(facts, files)?;
        }
        plan.add_site(choices, files)?;
        if !facts.has_package {
            plan.add_units(choices.role, files)?;
        }
        Ok(plan)
    }

    /// Where a service serves `/readyz`.
    pub fn health(&self, service: &Service) -> Option<SocketAddr> {
        let found =
            self.listeners.iter().find(|(owner, key, _)| *owner == service && key == service.health_key);
        found.map(|(_, _, address)| *address)
    }

    fn add_settings(
        &mut self,
        service: &'static Service,
        wanted: &Table,
        earlier: Option<&Table>,
        files: Files,
    ) -> Result<()> {
        let path = service.settings;
        let file = File::new(path, &wanted.to_string(), Some(service), files)?;
        // The error's own text would quote the line, which may have a password.
        let actual = file
            .text
            .parse::<Table>()
            .ok()
            .with_context(|| format!("{path} is not valid TOML; correct it"))?;
        for (key, value) in wanted.iter().filter(|(key, value)| actual.get(*key) != Some(*value)) {
            let earlier = earlier.with_context(|| {
                format!("{path} has been edited; move it away, and repeat your changes after the setup")
            })?;
            ensure!(
                earlier.get(key) == Some(value),
                "{path} has been edited, so setup does not change it; set `{key} = {value}` there, and restart {}",
                service.name
            );
        }
        let is_withdrawn = |key: &&String| {
            service == Service::AGENT && !wanted.contains_key(*key) && actual.contains_key(*key)
        };
        if let Some(key) = earlier.into_iter().flat_map(Table::keys).find(is_withdrawn) {
            bail!(
                "{path} has been edited, so setup does not change it; remove `{key}` there, and restart {}",
                service.name
            );
        }
        let listeners = actual.iter().filter(|(key, _)| key.contains("listen"));
        self.listeners.extend(listeners.filter_map(|(key, value)| {
            Some((service, key.replace('-', "_"), value.as_str()?.parse::<SocketAddr>().ok()?))
        }));
        self.files.push(file);
        Ok(())
    }

    fn add_stores(&mut self, stores: &[StoreUrl], facts: &Facts, files: Files) -> Result<()> {
        // The leader uses the local store until it has accepted another.
        let mut unit = format!("[Service]\nReadWritePaths=-{LOCAL_STORE}\n");
        for dir in
            stores.iter().filter_map(StoreUrl::as_directory).filter(|dir| !dir.starts_with(LOCAL_STORE))
        {
            let dir = dir.to_string_lossy();
            ensure!(
                !dir.contains(['"', '\\', '%', '\n']),
                "a systemd unit cannot name {dir}; use another directory"
            );
            writeln!(unit, "[Unit]\nRequiresMountsFor=\"{dir}\"\n[Service]\nReadWritePaths=\"{dir}\"")?;
        }
        let path = format!("{UNITS}/sandkeeper-server.service.d/stores.conf");
        self.files.push(File::new(&path, &unit, Some(Service::SERVER), files)?);
        if stores.iter().all(|store| store.as_directory().is_some()) {
            return Ok(());
        }
        let mut wanted = variables(&files(STORE_ENV)?.unwrap_or_default());
        if facts.store_variables.contains_key("AWS_ACCESS_KEY_ID") {
            wanted.remove("AWS_SESSION_TOKEN");
        }
        for (name, value) in facts.store_variables.iter().filter(|(name, _)| is_read_by(stores, name)) {
            ensure!(
                !HIDDEN.iter().any(|hidden| Path::new(value).starts_with(hidden)),
                "the control node's service cannot see the file in {name}; move it to /etc/sandkeeper"
            );
            ensure!(
                !value.contains(['\'', '\n']),
                "{name} has a quote or a line break, which {STORE_ENV} cannot hold"
            );
            wanted.insert(name.clone(), value.clone());
        }
        let file = File::new(STORE_ENV, &assignments(&wanted)?, Some(Service::SERVER), files)?;
        self.store_variables = variables(&file.text).into_iter().collect();
        self.files.push(file);
        Ok(())
    }

    /// Adds the files for a company's network and for the firewall. One that is no longer needed becomes empty.
    fn add_site(&mut self, choices: &Choices, files: Files) -> Result<()> {
        let mut add = |path: &str, body: &str, reader| {
            if !body.is_empty() || files(path)?.is_some() {
                self.files.push(File::new(path, body, reader, files)?);
            }
            anyhow::Ok(())
        };
        let variables = choices.site.variables(Path::new(TRUSTED));
        add(&format!("{TRUSTED}/{AUTHORITIES}"), &choices.site.authorities, None)?;
        add(SITE_ENV, &assignments(&variables)?, None)?;
        for &service in choices.role.services() {
            let mut unit = String::new();
            if !variables.is_empty() {
                writeln!(unit, "[Service]\nEnvironmentFile={SITE_ENV}")?;
            }
            // Unlike a key, a variable also reaches an agent whose settings have been edited.
            if service == Service::AGENT && choices.opens_firewall() {
                unit += "[Service]\nEnvironment=SANDKEEPER_NETWORK_OPEN_FIREWALL=true\n";
            }
            if service == Service::AGENT && choices.ephemeral {
                unit += "[Service]\nEnvironment=SANDKEEPER_EPHEMERAL=true\n";
            }
            add(&format!("{UNITS}/{}.service.d/site.conf", service.name), &unit, Some(service))?;
        }
        Ok(())
    }

    fn add_timer(&mut self, facts: &Facts, files: Files) -> Result<()> {
        let program = program(facts);
        let head = "[Unit]\nDescription=Refresh Sandkeeper's certificates and addresses";
        // The log levels keep systemd's own lines about each run out of the journal.
        let service = format!(
            "{head}\nConditionPathExists={RECORD}\nConditionFileIsExecutable={program}\n\n\
             [Service]\nType=oneshot\nExecStart={program} setup --refresh\nTimeoutStartSec=5min\n\
             SyslogLevel=notice\nLogLevelMax=notice\n"
        );
        let timer = format!(
            "{head}\n\n[Timer]\nOnCalendar=minutely\nAccuracySec=5s\n\n[Install]\nWantedBy=timers.target\n"
        );
        for (name, unit) in [(REFRESH_SERVICE, service), (REFRESH_TIMER, timer)] {
            self.files.push(File::new(&format!("{UNITS}/{name}"), &unit, None, files)?);
        }
        Ok(())
    }

    fn add_drain(&mut self, facts: &Facts, files: Files) -> Result<()> {
        // Units stop in reverse order, so the agent and the network still work then.
        let unit = format!(
            "[Unit]\nDescription=Sandkeeper worker, drained at shutdown\n\
             After=sandkeeper-agent.service network-online.target\nRefuseManualStop=yes\n\n\
             [Service]\nType=oneshot\nRemainAfterExit=yes\nExecStop={} setup --at-shutdown drain\nTimeoutStopSec=2min\n\n\
             [Install]\nWantedBy=multi-user.target\n",
            program(facts)
        );
        self.files.push(File::new(&format!("{UNITS}/{DRAIN_UNIT}"), &unit, None, files)?);
        Ok(())
    }

    fn add_units(&mut self, role: Role, files: Files) -> Result<()> {
        self.files.push(File::new("/etc/sysusers.d/sandkeeper.conf", USERS, None, files)?);
        for &service in role.services() {
            let unit = service.unit.replace(PACKAGED_PROGRAM, LOCAL_PROGRAM);
            self.files.push(File::new(
                &format!("{UNITS}/{}.service", service.name),
                &unit,
                Some(service),
                files,
            )?);
            if service == Service::AGENT {
                self.files.push(File::new(
                    &format!("{UNITS}/sandkeeper-shutdown.service"),
                    &SHUTDOWN_UNIT.replace(PACKAGED_PROGRAM, LOCAL_PROGRAM),
                    None,
                    files,
                )?);
            }
        }
        Ok(())
    }
}

fn program(facts: &Facts) -> &'static str {
    if facts.has_package { PACKAGED_PROGRAM } else { LOCAL_PROGRAM }
}

fn is_read_by(stores: &[StoreUrl], variable: &str) -> bool {
    STORE_VARIABLES.into_iter().any(|(scheme, prefixes)| {
        stores.iter().any(|url| url.to_string().starts_with(scheme))
            && prefixes.iter().any(|prefix| variable.starts_with(prefix))
    })
}

/// The text of an environment file.
fn assignments(variables: &BTreeMap<String, String>) -> Result<String> {
    let mut text = String::new();
    for (name, value) in variables {
        writeln!(text, "{name}='{value}'")?;
    }
    Ok(text)
}

/// The assignments in an environment file.
fn variables(text: &str) -> BTreeMap<String, String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let assignment = |(name, value): (&str, &str)| {
        let value = value.trim();
        let bare = ['\'', '"'].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        (name.trim().to_owned(), bare.unwrap_or(value).to_owned())
    };
    lines.filter_map(|line| line.split_once('=')).map(assignment).collect()
}
