//! `doctor --bundle`: what support needs to know about a machine and its cluster, in one archive.
//!
//! It never reads keys, tokens, environment files or the data of sandboxes. Settings and logs pass through `settings` and
//! `log`, which keep only what is known to be harmless.

mod log;
mod settings;

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use sandkeeper_async::blocking;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1;
use sandkeeper_proto::PRODUCT_VERSION;
use sandkeeper_redaction::{Redactor, TextKind};
use sandkeeper_telemetry::metrics::timestamp;
use tempfile::NamedTempFile;

use super::cluster::Facts;
use super::finding::Report;
use super::probe::{ProbeError, Probed, Prober};
use super::services::Installation;

/// The archive's top directory.
const TOP_DIR: &str = "sandkeeper-bundle";
/// The latest lines of each service's journal.
const LOG_LINES: &str = "--lines=20000";
const UNIT_PROPERTIES: &str = "--property=ActiveState,SubState,UnitFileState,Result,NRestarts,ExecMainStatus,ActiveEnterTimestamp,MemoryCurrent,TasksCurrent";
/// Files of the kernel and the distribution that say nothing about workloads.
const MACHINE_FILES: [&str; 6] =
    ["/etc/os-release", "/proc/version", "/proc/meminfo", "/proc/loadavg", "/proc/uptime", "/proc/cgroups"];

/// A bundle whose file can be written.
pub struct Bundle {
    path: PathBuf,
    file: NamedTempFile,
}

/// One file of the archive.
struct Entry {
    name: String,
    text: String,
}

impl Entry {
    /// A fact that is missing is a finding of its own, so the entry has the reason.
    fn new(name: impl Into<String>, text: Probed<String>) -> Self {
        Self { name: name.into(), text: text.unwrap_or_else(|error| format!("not collected: {error}\n")) }
    }
}

impl Bundle {
    /// Fails before the checks if the file cannot be created.
    pub fn begin(path: &Path) -> Result<Self> {
        ensure!(!path.exists(), "{} exists already; choose another name for --bundle", path.display());
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let file =
            NamedTempFile::new_in(dir).with_context(|| format!("cannot write to {}", dir.display()))?;
        Ok(Self { path: path.to_owned(), file })
    }

    pub async fn write(
        self,
        report: &Report,
        cluster: &Facts,
        installation: &Installation,
        prober: Prober,
    ) -> Result<()> {
        let agents: Vec<_> = cluster.agents.iter().cloned().map(without_users_names).collect();
        let mut entries = vec![
            Entry::new("doctor.txt", Ok(report.text())),
            Entry::new(
                "version.txt",
                Ok(format!("sandkeeper {PRODUCT_VERSION} on {}\n", std::env::consts::ARCH)),
            ),
            Entry::new("cluster/nodes.txt", Ok(format!("{:#?}\n", cluster.nodes))),
            Entry::new("cluster/agents.txt", Ok(format!("{agents:#?}\n"))),
        ];
        for path in MACHINE_FILES {
            let name = path.rsplit('/').next().unwrap_or(path);
            entries.push(Entry::new(format!("machine/{name}"), read(path.into(), prober).await));
        }
        for (role, file) in &installation.files {
            entries.extend(service(role, file, prober).await);
        }
        let path = self.path.clone();
        blocking(move || self.archive(&entries))
            .await
            .with_context(|| format!("cannot write {}", path.display()))?;
        note(format!("Wrote {}. It names this cluster's machines, addresses and stores.", path.display()));
        Ok(())
    }

    /// Blocks.
    fn archive(self, entries: &[Entry]) -> Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(self.file.as_file(), Compression::default()));
        for Entry { name, text } in entries {
            // This catches what has the form of a secret, such as a token or the password in a URL.
            let text = Redactor::default().redact(text, TextKind::Message);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(timestamp(Some(SystemTime::now())).unsigned_abs());
            archive.append_data(&mut header, format!("{TOP_DIR}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.flush()?;
        self.file.persist_noclobber(&self.path)?;
        Ok(())
    }
}

fn without_users_names(mut agent: v1::Agent) -> v1::Agent {
    for dir in &mut agent.host_dirs {
        dir.namespaces.clear();
    }
    for device in &mut agent.devices {
        device.sandbox.clear();
    }
    agent
}

async fn read(path: PathBuf, prober: Prober) -> Probed<String> {
    prober.run(move || fs::read_to_string(path)).await
}

async fn service(role: &str, file: &Path, prober: Prober) -> Vec<Entry> {
    let unit = format!("sandkeeper-{role}");
    let settings = read(file.to_owned(), prober).await.and_then(|text| settings::parse(&text));
    let address = settings.as_ref().ok().and_then(settings::metrics_address);
    let mut entries =
        vec![Entry::new(format!("{role}/settings.toml"), settings.map(settings::without_secrets))];
    if let Some(address) = address {
        entries.push(Entry::new(format!("{role}/metrics.txt"), metrics(address, prober).await));
    }
    if let Some(state) = prober.systemd("systemctl", &["show", UNIT_PROPERTIES, &unit]).await {
        entries.push(Entry::new(format!("{role}/unit.txt"), state));
    }
    // Only the main process writes our log. The programs that it starts may write anything.
    let arguments = ["--unit", &unit, "--identifier=sandkeeper", LOG_LINES, "--output=cat", "--no-pager"];
    if let Some(journal) = prober.systemd("journalctl", &arguments).await {
        entries
            .push(Entry::new(format!("{role}/log.txt"), journal.map(|text| log::without_users_data(&text))));
    }
    entries
}

/// No metric has a label that users choose.
async fn metrics(address: SocketAddr, prober: Prober) -> Probed<String> {
    // Plain HTTP must work on a machine without CA certificates.
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(prober.0).build();
    let fetch = async { client?.get(format!("http://{address}/metrics")).send().await?.text().await };
    fetch.await.map_err(ProbeError::new)
}
