//! The certificates with which etcd, its scheduler and Nomad use mutual TLS.

use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, Issuer, KeyPair};
use sandkeeper_pki::{Authority, Identity, Issued, Profile, files};

const CLUSTER: &str = "compare";
/// Nomad's servers accept each other by the last name.
const HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "server.global.nomad"];

/// A CA, one certificate for all servers, and one for all clients. They have the key type of Sandkeeper's own.
pub struct Certificates {
    /// The TLS directory of etcd's members or Nomad's servers.
    servers: PathBuf,
    /// The TLS directory of the scheduler, which poses as a control node.
    pub scheduler: PathBuf,
    /// The CA's certificate.
    pub ca: String,
    /// The clients' certificate and key.
    pub client: Issued,
}

impl Certificates {
    /// Generates the certificates, and writes the TLS directories below `parent`.
    pub fn generate(parent: &Path) -> anyhow::Result<Self> {
        let authority = Authority::generate(CLUSTER)?;
        let ca = authority.certificate_pem().to_owned();
        let issue = |path| authority.issue(&Profile::new(Identity::from_path(CLUSTER, path)?));
        let (servers, scheduler) = (parent.join("tls"), parent.join("scheduler"));
        let node = issue("node/scheduler")?;
        files::write_credentials(&scheduler, &ca, &node.certificate, &node.key)?;
        // The servers get no Sandkeeper identity. With one, a dialer would wait for them to speak first.
        let issuer = Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&authority.key_pem())?)?;
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(HOSTS.map(str::to_owned))?.signed_by(&key, &issuer)?;
        files::write_credentials(&servers, &ca, &certificate.pem(), &key.serialize_pem())?;
        Ok(Self { servers, scheduler, ca, client: issue("admin/client")? })
    }

    /// The paths of the CA's certificate, the servers' certificate and their key.
    pub fn server_files(&self) -> [PathBuf; 3] {
        [files::CA, files::CERTIFICATE, files::KEY].map(|name| self.servers.join(name))
    }
}
