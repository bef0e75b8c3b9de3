//! Forwards the HTTP requests of one connection. Each is checked, and decrypted ones get their headers.
//!
//! The proxy is a relay, not a server joined to a client. It parses the head of each request strictly and encodes it
//! again, so the server reads what was checked. Everything else passes as it is: responses, flow control, and the way in
//! which a peer closes. The sandbox and the server therefore use one version of HTTP, and settle retries and timeouts
//! between themselves.

mod body;
mod fields;
mod forwarder;
mod frame;
mod head;
mod http1;
mod http2;
mod pipe;
mod session;

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

pub(crate) use self::forwarder::Forwarder;
use self::forwarder::{HTTP1, HTTP2};
use self::pipe::Peer;
pub(crate) use self::pipe::relay;
use crate::dial::{CONNECT_TIMEOUT, Io};
use sandkeeper_egress_rules::Name;

impl Forwarder {
    /// Serves the requests on a stream that is not encrypted.
    pub(crate) async fn serve_plain(self, stream: Box<dyn Io>) -> io::Result<()> {
        http1::serve(&self, Peer::new(stream), None).await;
        Ok(())
    }

    /// Decrypts a connection to `name`. The server chooses among the `protocols` that the sandbox offers.
    pub(crate) async fn serve_tls(
        mut self,
        stream: Box<dyn Io>,
        name: Name,
        tls: &ServerConfig,
        mut protocols: Vec<Vec<u8>>,
    ) -> io::Result<()> {
        protocols.retain(|protocol| [b"http/1.0", HTTP1, HTTP2].contains(&protocol.as_slice()));
        self.tls_name = Some(name.clone());
        let server = self.connect(Some(&name), protocols.clone()).await;
        let protocol = match &server {
            Ok(server) => server.protocol.clone(),
            // The response to the first request has the reason.
            Err(_) => protocols.into_iter().min_by_key(|protocol| protocol == HTTP2),
        };
        let mut tls = tls.clone();
        tls.alpn_protocols = protocol.iter().cloned().collect();
        let accepted = timeout(CONNECT_TIMEOUT, TlsAcceptor::from(Arc::new(tls)).accept(stream)).await?;
        let stream = accepted.inspect_err(|error| {
            self.fail(Some(&name), &format!("the program may not trust the proxy's authority: {error}"));
        })?;
        let client = Peer::new(Box::new(self.endings.of_sandbox(stream)));
        if protocol.as_deref() == Some(HTTP2) {
            http2::serve(&self, client, server.map(|server| server.peer)).await;
        } else {
            http1::serve(&self, client, server.ok()).await;
        }
        Ok(())
    }
}
