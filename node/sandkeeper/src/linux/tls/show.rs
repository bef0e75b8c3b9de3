//! `sandkeeper tls show`.

use std::path::Path;
use std::time::SystemTime;

use anyhow::{Result, ensure};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, Output};
use sandkeeper_pki::{Authority, CertificateInfo, certificates_from_pem, files, parse_secrets_keys};
use sandkeeper_transport::tls::Credentials;
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Certificate {
    file: String,
    identity: String,
    cluster: String,
    subject: String,
    issuer: String,
    is_ca: bool,
    hosts: Vec<String>,
    enrolled: String,
    not_before: String,
    not_after: String,
    expired: bool,
    fingerprint: String,
}

impl Certificate {
    fn new(file: &Path, info: CertificateInfo) -> Self {
        let time = |time| humantime::format_rfc3339_seconds(time).to_string();
        Self {
            file: file.display().to_string(),
            identity: info.identity.map_or_default(|identity| identity.path()),
            cluster: info.cluster.unwrap_or_default(),
            subject: info.subject,
            issuer: info.issuer,
            is_ca: info.is_ca,
            hosts: info.hosts,
            enrolled: time(info.enrolled),
            not_before: time(info.not_before),
            not_after: time(info.not_after),
            expired: info.not_after < SystemTime::now(),
            fingerprint: info.fingerprint,
        }
    }

    fn fields(&self) -> String {
        let (holder_kind, holder) =
            if self.is_ca { ("CA", &self.subject) } else { ("Identity", &self.identity) };
        output::fields([
            ("File", self.file.clone()),
            (holder_kind, human::or_none(holder)),
            ("Cluster", human::or_none(&self.cluster)),
            ("Hosts", human::or_none(&self.hosts.join(", "))),
            ("Issuer", self.issuer.clone()),
            ("Enrolled", self.enrolled.clone()),
            (if self.expired { "Expired" } else { "Expires" }, self.not_after.clone()),
            ("SHA-256", self.fingerprint.clone()),
        ])
    }
}

/// Prints the certificates in a file or a directory, and then checks the directory.
pub fn run(path: &Path, output: Output) -> Result<(), CliError> {
    let certificates = read(path)?;
    if output.is_table() {
        let blocks: Vec<_> = certificates.iter().map(Certificate::fields).collect();
        output::text(&blocks.join("\n\n"))?;
    } else {
        output.value(&serde_json::json!({ "certificates": certificates }))?;
    }
    if path.join(files::CERTIFICATE).exists() {
        check(path)?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<Certificate>> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        paths = [files::CERTIFICATE, files::ISSUER_CERTIFICATE, files::CA].map(|name| path.join(name)).into();
        paths.retain(|path| path.exists());
        ensure!(!paths.is_empty(), "{} has neither tls.crt nor ca.crt", path.display());
    }
    let mut certificates: Vec<Certificate> = Vec::new();
    for file in paths {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let pem = files::read(file.parent().unwrap_or(&file), &name)?;
        for der in certificates_from_pem(&pem).map_err(|error| error.in_file(&file))? {
            certificates.push(Certificate::new(&file, CertificateInfo::parse(&der)?));
        }
    }
    Ok(certificates)
}

fn check(dir: &Path) -> Result<()> {
    ensure!(Credentials::load(dir)?.expires() > SystemTime::now(), "the certificate or its CA has expired");
    Authority::load(dir)?;
    if let Some(keys) = files::read_optional(dir, files::SECRETS_KEY)? {
        parse_secrets_keys(&keys).map_err(|error| error.in_file(&dir.join(files::SECRETS_KEY)))?;
    }
    Ok(())
}
