//! Forwards the HTTP requests of one connection. Each is checked, and decrypted ones get their headers.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use hyper::client::conn as client;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, UPGRADE};
use hyper::http::uri::Authority;
use hyper::server::conn as server;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use sandkeeper_proto::v1::EgressProtocol;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either as EitherFuture;

use crate::dial::{CONNECT_TIMEOUT, Content, Dialed, Dialer, Io};
use crate::log::Stopped;
use crate::name::Name;
use crate::sandbox::Connection;
use crate::upstream::UpstreamProxy;

const HTTP1: &[u8] = b"http/1.1";
const HTTP2: &[u8] = b"h2";
/// The buffer of each direction of a connection, and the limit on the head of a message.
const BUFFER_BYTES: usize = 64 * 1024;
/// The most concurrent requests of an HTTP/2 connection, and the send buffer of each.
const MAX_STREAMS: u32 = 100;
const STREAM_BUFFER_BYTES: usize = 16 * 1024;
/// The most unread bytes of one HTTP/2 stream.
const WINDOW_BYTES: u32 = 512 * 1024;
/// This many unread responses, or requests, stall their connection.
const UNREAD_RESPONSES: u32 = 16;
const UNREAD_REQUESTS: u32 = 4;
/// How long an HTTP/1 connection may wait for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

type Body = Either<Incoming, Full<Bytes>>;
type RequestBody = BoxBody<Bytes, hyper::Error>;

pub(crate) struct Forwarder {
    dialer: Arc<Dialer>,
    connection: Connection,
    /// The address that the sandbox connected to.
    chosen: SocketAddrV4,
    /// The name in the sandbox's TLS handshake, which every request must repeat. `None`: plain HTTP.
    tls_name: Option<Name>,
    /// The sandbox and the server use the same version, so that nothing needs translating.
    is_http2: bool,
    server: Mutex<Option<Server>>,
    /// Bounds the requests that wait for the server, which include those that the sandbox has cancelled.
    unsent: Arc<Semaphore>,
}

/// The connection to the server of the last request.
struct Server {
    name: Option<Name>,
    sender: Sender,
    proxy: Option<UpstreamProxy>,
}

enum Sender {
    Http1(client::http1::SendRequest<RequestBody>),
    Http2(client::http2::SendRequest<RequestBody>),
}

/// The proxy's own response to a request.
struct Rejection(StatusCode, Stopped);

impl Rejection {
    fn refused(status: StatusCode, reason: impl Into<String>) -> Self {
        Self(status, Stopped::Refused(reason.into()))
    }
}

impl From<Stopped> for Rejection {
    fn from(stopped: Stopped) -> Self {
        let is_refused = matches!(stopped, Stopped::Refused(_));
        Self(if is_refused { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY }, stopped)
    }
}

impl Forwarder {
    pub(crate) fn new(dialer: Arc<Dialer>, connection: Connection, chosen: SocketAddrV4) -> Self {
        let unsent = Arc::new(Semaphore::new(MAX_STREAMS as usize));
        Self { dialer, connection, chosen, tls_name: None, is_http2: false, server: Mutex::default(), unsent }
    }

    /// Serves the requests on a stream that is not, or no longer, encrypted.
    pub(crate) async fn serve_plain(self, stream: Box<dyn Io>) -> io::Result<()> {
        let (this, stream) = (Arc::new(self), TokioIo::new(stream));
        let (executor, is_http2) = (this.connection.clone(), this.is_http2);
        let service = service_fn(move |request| Arc::clone(&this).respond(request));
        let served = if is_http2 {
            let mut http2 = server::http2::Builder::new(executor);
            http2
                .max_concurrent_streams(MAX_STREAMS)
                .max_send_buf_size(STREAM_BUFFER_BYTES)
                .auto_date_header(false);
            http2
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(UNREAD_REQUESTS * WINDOW_BYTES);
            http2.max_header_list_size(BUFFER_BYTES as u32).serve_connection(stream, service).await
        } else {
            let mut http1 = server::http1::Builder::new();
            http1.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES);
            http1.preserve_header_case(true).auto_date_header(false);
            http1.serve_connection(stream, service).with_upgrades().await
        };
        served.map_err(io::Error::other)
    }

    /// Decrypts a connection to `name`. The server chooses among the `protocols` that the sandbox offers.
    pub(crate) async fn serve_tls(
        mut self,
        stream: Box<dyn Io>,
        name: Name,
        tls: &ServerConfig,
        mut protocols: Vec<Vec<u8>>,
    ) -> io::Result<()> {
        let http2_share = Arc::clone(&self.connection.sandbox.http2_connections).try_acquire_owned().ok();
        protocols.retain(|protocol| protocol == HTTP1 || (protocol == HTTP2 && http2_share.is_some()));
        self.tls_name = Some(name.clone());
        // After a failure, the first request tries again, and its response has the reason.
        let server = self.connect(Some(name), protocols.clone()).await.ok();
        self.is_http2 = match &server {
            Some(server) => matches!(server.sender, Sender::Http2(_)),
            None => protocols == [HTTP2],
        };
        self.server = Mutex::new(server);
        let _share = http2_share.filter(|_| self.is_http2);
        let mut tls = tls.clone();
        tls.alpn_protocols = protocols.into_iter().filter(|protocol| protocol == self.protocol()).collect();
        match timeout(CONNECT_TIMEOUT, TlsAcceptor::from(Arc::new(tls)).accept(stream)).await? {
            Ok(stream) => self.serve_plain(Box::new(stream)).await,
            Err(error) => {
                let reason = format!("the program may not trust the proxy's authority: {error}");
                self.record(self.tls_name.as_ref(), Err(&Stopped::Failed(reason)));
                Err(error)
            }
        }
    }

    fn protocol(&self) -> &'static [u8] {
        if self.is_http2 { HTTP2 } else { HTTP1 }
    }

    fn host(&self, name: Option<&Name>) -> String {
        name.map_or_else(|| self.chosen.ip().to_string(), Name::to_string)
    }

    fn record(&self, name: Option<&Name>, result: Result<&str, &Stopped>) {
        let protocol = if self.tls_name.is_some() { EgressProtocol::Https } else { EgressProtocol::Http };
        self.connection.sandbox.record(protocol, self.host(name), self.chosen.port(), result);
    }

    /// An error resets the connection or stream, as the server has done.
    async fn respond(self: Arc<Self>, mut request: Request<Incoming>) -> Result<Response<Body>, h2::Error> {
        let name = match name_in(&request, self.chosen.port()) {
            Ok(name) => name,
            Err(reason) => {
                let rejection = Rejection::refused(StatusCode::BAD_REQUEST, reason);
                return Ok(self.reject(self.tls_name.as_ref(), rejection));
            }
        };
        // After any other upgrade, such as to HTTP/2, requests would go unchecked.
        if request
            .headers()
            .get_all(UPGRADE)
            .iter()
            .any(|to| !to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        {
            request.headers_mut().remove(UPGRADE);
        }
        let upgrade = request.headers().contains_key(UPGRADE).then(|| hyper::upgrade::on(&mut request));
        let turn = Arc::clone(&self.unsent).acquire_owned().await;
        let holding_turn = move |error| {
            let _held = &turn;
            error
        };
        let mut request = request.map(|body| body.map_err(holding_turn).boxed());
        let mut is_repeat = false;
        let mut response = loop {
            let mut slot = self.server.lock().await;
            let sending = match self.prepare(&mut slot, name.as_ref(), &mut request).await {
                Ok(Sender::Http1(sender)) => EitherFuture::Left(sender.try_send_request(request)),
                Ok(Sender::Http2(sender)) => EitherFuture::Right(sender.try_send_request(request)),
                Err(rejection) => return Ok(self.reject(name.as_ref(), rejection)),
            };
            drop(slot);
            let mut failure = match sending.await {
                Ok(response) => break response,
                Err(failure) => failure,
            };
            // The server was closing its connection. The next attempt opens another.
            request = failure
                .take_message()
                .filter(|_| !is_repeat)
                .ok_or_else(|| reset_for(&failure.into_error()))?;
            is_repeat = true;
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(client) = upgrade
        {
            let (server, connection) = (hyper::upgrade::on(&mut response), self.connection.clone());
            self.connection.spawn(async move {
                if let Ok((client, server)) = tokio::try_join!(client, server) {
                    relay(&connection, TokioIo::new(client), TokioIo::new(server)).await;
                }
            });
        }
        Ok(response.map(Either::Left))
    }

    /// Checks and completes a request, and returns a connection to its server that is ready for it.
    async fn prepare<'a>(
        &self,
        slot: &'a mut Option<Server>,
        name: Option<&Name>,
        request: &mut Request<RequestBody>,
    ) -> Result<&'a mut Sender, Rejection> {
        // TRACE would return the headers to the sandbox.
        if [Method::CONNECT, Method::TRACE].contains(request.method()) {
            let reason = format!("the method {} is not allowed", request.method());
            return Err(Rejection::refused(StatusCode::METHOD_NOT_ALLOWED, reason));
        }
        if let Some(expected) = self.tls_name.as_ref().filter(|expected| Some(*expected) != name) {
            let reason = format!("the request came on a TLS connection to {expected}");
            return Err(Rejection::refused(StatusCode::MISDIRECTED_REQUEST, reason));
        }
        let mut kept = slot.take().filter(|server| server.name.as_ref() == name);
        let is_ready = match kept.as_mut().map(|server| &mut server.sender) {
            Some(Sender::Http1(sender)) => sender.ready().await.is_ok(),
            Some(Sender::Http2(sender)) => sender.ready().await.is_ok(),
            None => false,
        };
        let server = slot.insert(match kept.filter(|_| is_ready) {
            Some(server) => server,
            None => self.connect(name.cloned(), vec![self.protocol().to_vec()]).await?,
        });
        let policy = self.connection.sandbox.policy();
        let mut added = Vec::new();
        if let Some(host) = self.tls_name.as_ref().and_then(|name| policy.host(name, self.chosen.port())) {
            let unavailable = |reason: &String| Rejection::refused(StatusCode::SERVICE_UNAVAILABLE, reason);
            for (header, value) in host.headers.as_ref().map_err(unavailable)? {
                request.headers_mut().insert(header, value.clone());
                added.push(format!("set {header}"));
            }
        }
        if matches!(server.sender, Sender::Http1(_)) {
            self.set_target(server, request)
                .ok_or(Rejection::refused(StatusCode::BAD_REQUEST, "the target is not valid"))?;
        }
        self.record(name, Ok(&added.join(", ")));
        Ok(&mut server.sender)
    }

    /// Gives an HTTP/1 request the form of target that its next hop expects.
    fn set_target(&self, server: &Server, request: &mut Request<RequestBody>) -> Option<()> {
        if let Some(authority) = request.uri().authority() {
            let host = HeaderValue::from_str(authority.as_str()).ok()?;
            request.headers_mut().insert(HOST, host);
        }
        let mut target = Uri::builder().path_and_query(request.uri().path_and_query()?.clone());
        if let Some(proxy) = &server.proxy {
            let port =
                if self.chosen.port() == 80 { String::new() } else { format!(":{}", self.chosen.port()) };
            target = target.scheme("http").authority(self.host(server.name.as_ref()) + &port);
            proxy.authorize(request);
        }
        *request.uri_mut() = target.build().ok()?;
        Some(())
    }

    async fn connect(&self, name: Option<Name>, protocols: Vec<Vec<u8>>) -> Result<Server, Stopped> {
        let content = if self.tls_name.is_some() { Content::Https } else { Content::Http };
        let Dialed { mut stream, proxy } =
            self.dialer.dial(&self.connection, name.as_ref(), self.chosen, content).await?;
        let mut is_http2 = false;
        if let Some(name) = &self.tls_name {
            let secured = self.dialer.secure(stream, name, protocols).await?;
            is_http2 = secured.get_ref().1.alpn_protocol() == Some(HTTP2);
            stream = Box::new(secured);
        }
        let failed = |error| Stopped::Failed(format!("HTTP with the server failed: {error}"));
        let sender = if is_http2 {
            let mut http2 = client::http2::Builder::new(self.connection.clone());
            http2.max_send_buf_size(STREAM_BUFFER_BYTES).max_header_list_size(BUFFER_BYTES as u32);
            http2
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(UNREAD_RESPONSES * WINDOW_BYTES);
            let (sender, driver) = http2.handshake(TokioIo::new(stream)).await.map_err(failed)?;
            self.connection.spawn(driver);
            Sender::Http2(sender)
        } else {
            let mut http1 = client::http1::Builder::new();
            http1.preserve_header_case(true).max_buf_size(BUFFER_BYTES);
            let (sender, driver) = http1.handshake(TokioIo::new(stream)).await.map_err(failed)?;
            self.connection.spawn(driver.with_upgrades());
            Sender::Http1(sender)
        };
        Ok(Server { name, sender, proxy })
    }

    fn reject(&self, name: Option<&Name>, Rejection(status, stopped): Rejection) -> Response<Body> {
        self.record(name, Err(&stopped));
        let text = format!("Sandkeeper's egress proxy: {}: {}\n", self.host(name), stopped.parts().1);
        let mut response = Response::new(Either::Right(text.into()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response
    }
}

/// The name of the server that a request is for. `None`: it has an address, or nothing.
fn name_in<B>(request: &Request<B>, port: u16) -> Result<Option<Name>, &'static str> {
    let mut hosts = request.headers().get_all(HOST).iter();
    let host = hosts.next().map(|host| Authority::try_from(host.as_bytes())).transpose();
    let (host, target) = (host.map_err(|_| "the Host header is not valid")?, request.uri().authority());
    if hosts.next().is_some() || host.as_ref().zip(target).is_some_and(|(host, target)| host != target) {
        return Err("the request names more than one host");
    }
    let Some(authority) = host.as_ref().or(target) else { return Ok(None) };
    let host = authority.host();
    if authority.as_str() != host && authority.as_str() != format!("{host}:{port}") {
        return Err("the request's host has a user, or another port than its connection");
    }
    if host.parse::<Ipv4Addr>().is_ok() {
        return Ok(None);
    }
    host.parse().map(Some).map_err(|_| "the request's host is not a valid name")
}

/// Tells the sandbox why a request has no response. It may repeat one that a closing server has not processed.
fn reset_for(error: &hyper::Error) -> h2::Error {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<h2::Error>());
    let is_unprocessed =
        cause.is_some_and(|cause| cause.is_go_away() && cause.reason() == Some(h2::Reason::NO_ERROR));
    let reason = cause.and_then(h2::Error::reason).unwrap_or(h2::Reason::INTERNAL_ERROR);
    if is_unprocessed { h2::Reason::REFUSED_STREAM } else { reason }.into()
}

/// Copies both ways until both sides have closed. An error of the server reaches the sandbox as a reset.
pub(crate) async fn relay(connection: &Connection, mut client: impl Io, mut server: impl Io) {
    if copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await.is_err() {
        connection.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_request_hosts() {
        let samples = ["/a?b A.test.:80", "http://a.test/ a.test", "http://a.test:80/@b", "* 192.0.2.1"];
        test_fuzz::fuzz_text!("hosts of requests", samples, |text: &str| {
            let mut words = text.split(' ');
            let request = Request::get(words.next().unwrap());
            let request = words.clone().fold(request, |request, host| request.header(HOST, host));
            let Ok(request) = request.body(()) else { return false };
            let found = name_in(&request, 80);
            if let Ok(Some(name)) = &found {
                // A server finds the checked name wherever it looks.
                for host in words.chain(request.uri().authority().map(Authority::as_str)) {
                    assert_eq!(host.trim_end_matches(":80").parse().as_ref(), Ok(name), "{text:?}");
                }
            }
            found.is_ok()
        });
    }
}
