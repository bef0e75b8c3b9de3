//! The certificates and tokens of a cluster.

use std::path::PathBuf;

use sandkeeper_client::{Client, v1};
use sandkeeper_pki::{Authority, files};
use sandkeeper_transport::tls::Dialer;
use tonic::transport::Channel;

use super::certificates::Certificates;
use super::{CLIENT_DEADLINE, Cluster};
use crate::{Api, Raw};

impl Cluster {
    fn certificates(&self) -> &Certificates {
        self.certificates.as_ref().expect("`ClusterOptions::security` is not `Security::Open`")
    }

    /// The CA that issued the cluster's certificates, for the cluster name [`crate::CLUSTER_NAME`].
    pub fn authority(&self) -> &Authority {
        self.certificates().authority()
    }

    /// Replaces the CA and all certificates of a secured cluster that has not started.
    pub fn replace_authority(&mut self, authority: Authority) {
        self.certificates = Some(self.certificates().replaced(authority, &self.nodes, &self.agents));
        self.use_tls();
    }

    /// The file with the CA's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.tls_dir_of_admin().join("ca.crt")
    }

    /// The content of the first node's secrets key file.
    pub fn secrets_keys(&self) -> String {
        files::read(&self.tls_dir_of_node(0), files::SECRETS_KEY).expect("the node has a secrets key")
    }

    /// Gives these nodes other secrets keys, and waits until they have loaded them.
    pub async fn set_secrets_keys(&self, nodes: &[usize], keys: &[&str]) {
        let loads = |node| self.log_of(node).matches("loaded the secrets keys").count();
        let before: Vec<_> = nodes.iter().map(|node| (*node, loads(*node))).collect();
        for node in nodes {
            files::write(&self.tls_dir_of_node(*node), files::SECRETS_KEY, &keys.join("\n"))
                .expect("the directory is writable");
        }
        crate::eventually("the nodes load the keys", || async {
            let late = before.iter().find(|(node, count)| loads(*node) == *count);
            late.map_or(Ok(()), |(node, _)| Err(format!("node {node} has not")))
        })
        .await;
    }

    /// A node's TLS directory. It includes the issuer and the secrets key.
    pub fn tls_dir_of_node(&self, index: usize) -> PathBuf {
        self.certificates().directory(&self.nodes[index].name)
    }

    /// An agent's TLS directory.
    pub fn tls_dir_of_agent(&self, index: usize) -> PathBuf {
        self.certificates().directory(&self.agents[index].name)
    }

    /// Replaces an agent's certificate with a new one.
    pub fn renew_agent_certificate(&self, index: usize) {
        let name = &self.agents[index].name;
        self.certificates().write(name, &format!("agent/{name}"));
    }

    /// The TLS directory of the identity `admin/admin`.
    pub fn tls_dir_of_admin(&self) -> PathBuf {
        self.certificates().admin_directory()
    }

    /// Dials with TLS and without a client certificate.
    pub fn dialer(&self) -> Dialer {
        self.certificates().dialer(None)
    }

    /// Dials with TLS and a new certificate for an identity, such as `agent/a0` or `user/NAMESPACE/NAME`.
    pub fn dialer_of(&self, identity: &str) -> Dialer {
        self.certificates().dialer(Some(identity))
    }

    /// Makes later clients, raw connections and command lines use TLS, and the admin's certificate unless they have a
    /// token. A cluster with [`crate::Security::Secured`] does so from the start.
    pub fn use_tls(&mut self) {
        self.admin = Some(self.dialer_of(Certificates::ADMIN));
    }

    /// A node's API, with all rights.
    pub fn api(&self, index: usize) -> Api {
        let dialer = self.admin.clone().unwrap_or_default();
        Api { address: self.nodes[index].api.clone(), dialer, token: None }
    }

    /// A node's API, with a token as the only credential.
    pub fn api_with_token(&self, index: usize, secret: &str) -> Api {
        let dialer = if self.admin.is_some() { self.dialer() } else { Dialer::default() };
        Api { address: self.nodes[index].api.clone(), dialer, token: Some(secret.to_owned()) }
    }

    /// A client of all nodes, with a token as its only credential.
    pub fn client_with_token(&self, secret: &str) -> Client {
        self.client_with_token_of(&(0..self.nodes.len()).collect::<Vec<_>>(), secret)
    }

    /// A client of the given nodes, with a token as its only credential.
    pub fn client_with_token_of(&self, nodes: &[usize], secret: &str) -> Client {
        let apis: Vec<_> = nodes.iter().map(|index| self.api_with_token(*index, secret)).collect();
        Api::client(&apis, CLIENT_DEADLINE)
    }

    /// Creates a token and returns its secret. `namespace` is empty for a role without one. A user, an operator or a
    /// gateway gets the grant `process`, because the test agents have that runtime.
    pub async fn create_token(&self, name: &str, role: v1::Role, namespace: &str) -> String {
        let runs_sandboxes = matches!(role, v1::Role::User | v1::Role::Operator | v1::Role::Gateway);
        let request = v1::CreateTokenRequest {
            name: name.to_owned(),
            role: role.into(),
            namespace: namespace.to_owned(),
            grants: runs_sandboxes.then_some(v1::Grant::Process.into()).into_iter().collect(),
            ..Default::default()
        };
        let created = self.client().create_token(request).await;
        created.unwrap_or_else(|error| panic!("cannot create the token {name}: {error}")).token
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, name: &str) {
        let request = v1::RevokeTokenRequest { name: name.to_owned(), ..Default::default() };
        let revoked = self.client().revoke_token(request).await;
        revoked.unwrap_or_else(|error| panic!("cannot revoke the token {name}: {error}"));
    }

    /// A channel to a node's API port.
    pub fn channel(&self, index: usize, dialer: &Dialer) -> Channel {
        Raw::dialed(&self.nodes[index].api, dialer).channel()
    }

    /// A connection to a node's API port without retries, and with all rights.
    pub fn raw(&self, index: usize) -> Raw {
        self.api(index).raw()
    }
}
