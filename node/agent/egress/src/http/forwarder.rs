//! What all versions of HTTP share: the checks of a request, its server, its headers, and its entry in the log.

use std::net::SocketAddrV4;
use std::sync::Arc;

use hyper::StatusCode;
use sandkeeper_proto::v1::EgressProtocol;

use super::fields::{CRITICAL, Fields, TOO_LARGE, is};
use super::pipe::{Peer, PipeError};
use crate::dial::{Content, Dialed, Dialer};
use crate::log::Stopped;
use crate::policy::Destination;
use crate::sandbox::Connection;
use crate::tls::Endings;
use crate::upstream::UpstreamProxy;
use sandkeeper_egress_rules::Name;

pub(super) const HTTP1: &[u8] = b"http/1.1";
pub(super) const HTTP2: &[u8] = b"h2";

pub(crate) struct Forwarder {
    dialer: Arc<Dialer>,
    pub(super) connection: Connection,
    /// The address that the sandbox connected to.
    pub(super) chosen: SocketAddrV4,
    /// The name in the sandbox's TLS handshake, which every request must repeat. `None`: plain HTTP.
    pub(super) tls_name: Option<Name>,
    pub(super) endings: Endings,
}

/// A connection to a server.
pub(super) struct Server {
    pub name: Option<Name>,
    pub peer: Peer,
    /// What it chose with ALPN.
    pub protocol: Option<Vec<u8>>,
    pub proxy: Option<UpstreamProxy>,
}

/// The proxy's own response to a request. It has been logged.
pub(super) struct Rejection {
    pub status: StatusCode,
    pub text: String,
}

impl Forwarder {
    pub(crate) fn new(dialer: Arc<Dialer>, connection: Connection, chosen: SocketAddrV4) -> Self {
        Self { dialer, connection, chosen, tls_name: None, endings: Endings::default() }
    }

    /// Checks the method and the host of a request, and returns the name of its server.
    pub(super) fn check(
        &self,
        method: &[u8],
        authority: Option<&[u8]>,
        fields: &Fields,
    ) -> Result<Option<Name>, Rejection> {
        let name =
            fields.server_name(authority, self.chosen.port()).map_err(|reason| self.malformed(reason))?;
        let refuse = |status, reason| Err(self.reject(name.as_ref(), status, &Stopped::Refused(reason)));
        // TRACE, which IIS also calls TRACK, would return the headers to the sandbox.
        if let Some(method) = ["CONNECT", "TRACE", "TRACK"].into_iter().find(|refused| is(method, refused)) {
            return refuse(StatusCode::METHOD_NOT_ALLOWED, format!("the method {method} is not allowed"));
        }
        if let Some(expected) = self.tls_name.as_ref().filter(|_| self.tls_name != name) {
            let reason = format!("the request came on a TLS connection to {expected}");
            return refuse(StatusCode::MISDIRECTED_REQUEST, reason);
        }
        Ok(name)
    }

    /// The server that a request without a host is for. `None`: it is unknown, or the rules need no name.
    pub(super) fn implied_name(&self) -> Option<Name> {
        let sandbox = &self.connection.sandbox;
        let address = *self.chosen.ip();
        let port = self.chosen.port();
        let needs_name =
            sandbox.policy().check(&Destination { name: None, address: Some(address), port }).is_err();
        self.tls_name.clone().or_else(|| sandbox.name_of(address, port).filter(|_| needs_name))
    }

    /// Connects to a server, if the rules allow it. `protocols` are offered with ALPN.
    pub(super) async fn connect(
        &self,
        name: Option<&Name>,
        protocols: Vec<Vec<u8>>,
    ) -> Result<Server, Stopped> {
        let content = if self.tls_name.is_some() { Content::Https } else { Content::Http };
        let Dialed { mut stream, proxy } =
            self.dialer.dial(&self.connection, name, self.chosen, content).await?;
        let mut protocol = None;
        if let Some(name) = &self.tls_name {
            let secured = self.dialer.secure(stream, name, protocols).await?;
            protocol = secured.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
            stream = Box::new(self.endings.of_server(secured));
        }
        Ok(Server { name: name.cloned(), peer: Peer::new(stream), protocol, proxy })
    }

    /// Sets the headers of the current rules in a checked request, and logs it as allowed.
    pub(super) fn admit(&self, name: Option<&Name>, fields: &mut Fields) -> Result<(), Rejection> {
        let policy = self.connection.sandbox.policy();
        let mut added = Vec::new();
        if let Some(host) = self.tls_name.as_ref().and_then(|name| policy.host(name, self.chosen.port())) {
            let unavailable = |reason: &String| {
                self.reject(name, StatusCode::SERVICE_UNAVAILABLE, &Stopped::Refused(reason.clone()))
            };
            for (header, value) in host.headers.as_ref().map_err(unavailable)? {
                fields.set(header.as_str(), value.as_bytes());
                fields.remove_connection_option(header.as_str());
                added.push(format!("set {header}"));
            }
        }
        self.record(name, Ok(&added.join(", ")));
        Ok(())
    }

    /// Removes the trailers that would replace a checked or added header, at a server that merges the two.
    pub(super) fn restrict_trailers(&self, trailers: &mut Fields) {
        let policy = self.connection.sandbox.policy();
        let host = self.tls_name.as_ref().and_then(|name| policy.host(name, self.chosen.port()));
        let added = host.and_then(|host| host.headers.as_ref().ok()).into_iter().flatten();
        for name in added.map(|(name, _)| name.as_str()).chain(CRITICAL) {
            trailers.remove(name);
        }
    }

    /// The host, with the port unless that is the default.
    pub(super) fn authority(&self, name: Option<&Name>) -> String {
        let host = self.host(name);
        let port = self.chosen.port();
        let default = if self.tls_name.is_some() { 443 } else { 80 };
        if port == default { host } else { format!("{host}:{port}") }
    }

    pub(super) fn malformed(&self, reason: &str) -> Rejection {
        let status = if reason == TOO_LARGE {
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE
        } else {
            StatusCode::BAD_REQUEST
        };
        self.reject(self.tls_name.as_ref(), status, &Stopped::Refused(reason.to_owned()))
    }

    /// Rejects a request whose server is forbidden or unusable.
    pub(super) fn stopped(&self, name: Option<&Name>, stopped: &Stopped) -> Rejection {
        let is_refused = matches!(stopped, Stopped::Refused(_));
        self.reject(name, if is_refused { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY }, stopped)
    }

    pub(super) fn fail(&self, name: Option<&Name>, reason: &str) {
        self.record(name, Err(&Stopped::Failed(reason.to_owned())));
    }

    /// Logs why a response has stopped early, unless the sandbox has stopped reading it.
    pub(super) fn fail_response(&self, name: Option<&Name>, error: &PipeError) {
        if !matches!(error, PipeError::Write(_)) {
            let cause = self.endings.server_error().map_or_else(|| error.to_string(), ToString::to_string);
            self.fail(name, &format!("the server sent no complete response: {cause:.200}"));
        }
    }

    fn reject(&self, name: Option<&Name>, status: StatusCode, stopped: &Stopped) -> Rejection {
        self.record(name, Err(stopped));
        Rejection {
            status,
            text: format!("Sandkeeper's egress proxy: {}: {}\n", self.host(name), stopped.reason()),
        }
    }

    fn host(&self, name: Option<&Name>) -> String {
        name.map_or_else(|| self.chosen.ip().to_string(), Name::to_string)
    }

    fn record(&self, name: Option<&Name>, result: Result<&str, &Stopped>) {
        let protocol = if self.tls_name.is_some() { EgressProtocol::Https } else { EgressProtocol::Http };
        self.connection.sandbox.record(protocol, self.host(name), self.chosen.port(), result);
    }
}
