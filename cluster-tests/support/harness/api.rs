//! The address of a node's API, with the credentials to call it.

use std::time::Duration;

use sandkeeper_client::Client;
use sandkeeper_transport::tls::Dialer;

use crate::Raw;

/// The address of a node's API, with the credentials to call it.
#[derive(Clone, Debug)]
pub struct Api {
    /// `host:port`.
    pub address: String,
    /// Plain text or TLS, with or without a client certificate.
    pub dialer: Dialer,
    /// The bearer token.
    pub token: Option<String>,
}

impl Api {
    /// A client of these nodes, with the credentials of the first.
    pub fn client(nodes: &[Self], deadline: Duration) -> Client {
        let Self { dialer, token, .. } = nodes.first().expect("a client needs a node").clone();
        let servers = nodes.iter().map(|node| node.address.clone());
        let mut builder = Client::builder().servers(servers).deadline(deadline).dialer(dialer);
        if let Some(token) = token {
            builder = builder.token(token);
        }
        builder.build().expect("the addresses and the token are valid")
    }

    /// A new connection without retries.
    pub fn raw(&self) -> Raw {
        let raw = Raw::dialed(&self.address, &self.dialer);
        self.token.as_ref().map_or_else(|| raw.clone(), |token| raw.with_token(token))
    }
}
