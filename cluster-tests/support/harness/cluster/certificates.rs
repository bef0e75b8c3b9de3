//! The CA of a test cluster, and the TLS directories of its processes.

use std::path::PathBuf;

use sandkeeper_pki::{Authority, Identity, Issued, Kind, Profile, files};
use sandkeeper_transport::tls::Dialer;

use super::processes::{AgentProcess, NodeProcess};

/// The cluster name in the certificates of a test cluster.
pub const CLUSTER_NAME: &str = "test";

/// A CA, and a directory with one TLS directory for each process.
pub(super) struct Certificates {
    root: PathBuf,
    authority: Authority,
    /// The CA with which the nodes sign joins and renewals.
    issuer: Authority,
    secrets_key: String,
}

impl Certificates {
    /// The identity of the harness's own client.
    pub(super) const ADMIN: &str = "admin/admin";

    /// Generates a CA, and writes the directories of the admin and of these processes.
    pub(super) fn new(root: PathBuf, nodes: &[NodeProcess], agents: &[AgentProcess]) -> Self {
        Self::of(Authority::generate(CLUSTER_NAME).expect("a CA can be generated"), root, nodes, agents)
    }

    /// The same directories, from another CA.
    pub(super) fn replaced(
        &self,
        authority: Authority,
        nodes: &[NodeProcess],
        agents: &[AgentProcess],
    ) -> Self {
        Self::of(authority, self.root.clone(), nodes, agents)
    }

    fn of(authority: Authority, root: PathBuf, nodes: &[NodeProcess], agents: &[AgentProcess]) -> Self {
        let issuer = authority.intermediate().expect("an issuer can be generated");
        let secrets_key = sandkeeper_pki::generate_secrets_key().expect("a key can be generated");
        let certificates = Self { root, authority, issuer, secrets_key };
        certificates.write("admin", Self::ADMIN);
        for node in nodes {
            certificates.write_for_node(&node.name);
        }
        for AgentProcess { name, flags, .. } in agents {
            // One process may simulate many agents, whose IDs start with its name.
            let wildcard = if flags.iter().any(|flag| flag.starts_with("--count")) { "*" } else { "" };
            certificates.write(name, &format!("agent/{name}{wildcard}"));
        }
        certificates
    }

    pub(super) fn authority(&self) -> &Authority {
        &self.authority
    }

    pub(super) fn directory(&self, process: &str) -> PathBuf {
        self.root.join(process)
    }

    pub(super) fn admin_directory(&self) -> PathBuf {
        self.directory("admin")
    }

    pub(super) fn write_for_node(&self, name: &str) {
        let directory = self.directory(name);
        self.write(name, &format!("node/{name}"));
        self.issuer.save(&directory).expect("the test's directory is writable");
        files::write(&directory, files::SECRETS_KEY, &self.secrets_key).expect("the directory is writable");
    }

    /// A TLS dialer, with a new client certificate if there is an identity.
    pub(super) fn dialer(&self, identity: Option<&str>) -> Dialer {
        let issued = identity.map(|identity| self.issue(identity));
        let own = issued.as_ref().map(|issued| (issued.certificate.as_str(), issued.key.as_str()));
        Dialer::client(Some(self.authority.certificate_pem()), own).expect("the certificates are valid")
    }

    pub(super) fn write(&self, process: &str, identity: &str) {
        let Issued { certificate, key } = self.issue(identity);
        files::write_credentials(
            &self.directory(process),
            self.authority.certificate_pem(),
            &certificate,
            &key,
        )
        .expect("the test's directory is writable");
    }

    fn issue(&self, identity: &str) -> Issued {
        let identity = Identity::from_path(CLUSTER_NAME, identity).expect("the identity is valid");
        let hosts: &[&str] = if identity.kind == Kind::Node { &["127.0.0.1", "localhost"] } else { &[] };
        let profile = Profile::new(identity).with_hosts(hosts.iter().copied());
        self.authority.issue(&profile).expect("the profile is valid")
    }
}
