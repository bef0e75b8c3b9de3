//! Proxies HTTP and WebSocket to a port of a sandbox.
//!
//! A request passes through [`credentials`], which takes the tokens out of it, [`access`], which decides whether they
//! suffice, and [`pool`], which finds it a connection. Only the last step can wake a sandbox.

mod access;
mod cells;
mod connection;
mod credentials;
mod headers;
mod local_host;
mod pool;
mod sharing;

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use sandkeeper_client::Reason;
use sandkeeper_vocabulary::ports::INTERPRETER_PORT;

pub(crate) use self::access::allows_public_traffic;
use self::access::{Gatekeeper, Permit};
use self::cells::Cell;
use self::connection::{Connection, bad_gateway, no_response};
use self::credentials::Credentials;
pub(crate) use self::credentials::TOKEN_HEADER;
use self::headers::Origin;
use self::local_host::LocalHost;
pub use self::local_host::{PREVIEW_HOST_LABEL, check_preview_host};
use self::pool::{Pool, Pools};
use self::sharing::Sender;
use crate::config::Config;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::read_body_within;
use crate::request::host::Addressed;
use crate::transfer::UNBUFFERED;

/// A form that is posted here opens a preview as its link does, without a token in any URL.
const SIGN_IN_PATH: &str = "/.sandkeeper/sign-in";
const MAX_FORM_BYTES: usize = 1024;

/// The link with which a browser opens a preview. `None`: the gateway has no domain.
pub(crate) fn url(config: &Config, sandbox_id: &str, port: u16, token: &str) -> Option<String> {
    let scheme = headers::scheme(config.https);
    let domain = config.domain.as_ref()?;
    Some(format!("{scheme}://{port}-{sandbox_id}.{domain}/?{}={token}", credentials::LINK_PARAMETER))
}

/// The proxy for all previews of a gateway.
pub(crate) struct Previews {
    gateway: Gateway,
    gatekeeper: Arc<Gatekeeper>,
    pools: Pools,
}

/// A request whose response has begun.
struct Sent {
    connection: Connection,
    response: Response<Incoming>,
    cell: Option<Cell>,
}

impl Previews {
    pub(crate) fn new(gateway: &Gateway) -> Self {
        Self {
            gateway: gateway.clone(),
            gatekeeper: Arc::new(Gatekeeper::new(gateway.clone())),
            pools: Pools::new(gateway.config().preview_connections),
        }
    }

    pub(crate) async fn serve(&self, addressed: Addressed, request: Request) -> Response {
        let listed_origins = match self.gatekeeper.origins(&addressed).await {
            Ok(listed_origins) => listed_origins,
            Err(error) => return error.into_response(),
        };
        let sender = Sender::classify(request.headers(), &listed_origins);
        let mut served = match sender.preflight(&request) {
            Some(response) => Ok(response),
            None => Box::pin(self.proxy(addressed, request, &sender)).await,
        };
        if !listed_origins.is_empty()
            && let Ok(response) = &mut served
        {
            sharing::vary(response.headers_mut());
        }
        let mut response = served.into_response();
        sender.share(response.headers_mut());
        response
    }

    async fn proxy(
        &self,
        addressed: Addressed,
        request: Request,
        sender: &Sender,
    ) -> Result<Response, ApiError> {
        let (mut head, body) = request.into_parts();
        if head.method == Method::CONNECT {
            let message = "previews do not support CONNECT; open a WebSocket over HTTP/1.1";
            return Err(ApiError::new(Reason::MethodNotAllowed, message));
        }
        let origin = Origin::from_request(&head, self.gateway.config().https, addressed.by_host)?;
        let mut credentials = Credentials::take(&mut head, &origin)?;
        // The owner has allowed listed pages to use the visitor's cookie.
        credentials.is_cross_origin &= *sender == Sender::Other;
        if head.method == Method::POST && head.uri.path() == SIGN_IN_PATH && origin.is_own {
            let form =
                read_body_within(Request::from_parts(head, body), MAX_FORM_BYTES, "send only the token")
                    .await?;
            let token = url::form_urlencoded::parse(&form).find(|(name, _)| name == "token");
            credentials.link = token.map(|(_, token)| token.into_owned());
            let token = self.gatekeeper.valid_link(&addressed, &credentials).await?;
            let token =
                token.ok_or_else(|| ApiError::unauthenticated("the form has no valid preview token"))?;
            return Ok(credentials::exchange_for_cookie(token, &origin, &Uri::from_static("/"), sender));
        }
        let upgrade = headers::take_websocket_upgrade(&mut head);
        // A browser that follows a link gets a cookie instead, so that the token leaves its address bar.
        if let Some(token) = self.gatekeeper.valid_link(&addressed, &credentials).await?
            && origin.is_own
            && upgrade.is_none()
            && !matches!(sender, Sender::Caller(_))
            && matches!(head.method, Method::GET | Method::HEAD)
        {
            return Ok(credentials::exchange_for_cookie(token, &origin, &head.uri, sender));
        }
        let permit = self.gatekeeper.admit(&addressed, &credentials).await?;

        headers::for_application(&mut head, &origin, upgrade.is_some());
        let local_host = permit
            .host
            .as_deref()
            .map(|host| LocalHost::new(host, addressed.port))
            .transpose()
            .map_err(|why| ApiError::invalid(&format!("labels.{PREVIEW_HOST_LABEL}"), why))?;
        if let Some(local_host) = &local_host {
            local_host.present(&mut head.headers, &origin, sender);
        }
        let pool = self.pools.for_sandbox(&permit.namespace, &permit.key.sandbox_id);
        let is_for_interpreter = addressed.port == INTERPRETER_PORT
            && matches!(head.uri.path().split('/').nth(1), Some("execute" | "contexts"));
        let mut request = Request::from_parts(head, body);
        let code = if is_for_interpreter { cells::read_code(&mut request).await? } else { None };
        let Sent { connection, mut response, cell } = match self.send(&pool, &permit, request, code).await {
            Err(error)
                if is_for_interpreter
                    && matches!(error.reason, Reason::ConnectionRefused | Reason::DeniedInSandbox) =>
            {
                return Err(no_interpreter());
            }
            sent => sent?,
        };
        let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        headers::for_client(response.headers_mut(), &origin, switches);
        if let Some(local_host) = &local_host {
            local_host.redirect(response.headers_mut(), &origin);
        }
        // The version is that of the connection to the client, whatever the application speaks.
        *response.version_mut() = axum::http::Version::default();
        match upgrade {
            Some(client) if switches => {
                let relay = connection.relay(client, hyper::upgrade::on(&mut response));
                self.gateway.tasks().spawn(self.gateway.in_progress().track_future(relay));
                Ok(response.map(|_| Body::empty()))
            }
            None if switches => {
                Err(bad_gateway(Reason::BadResponse, "the application switched protocols unasked"))
            }
            _ => {
                let status = response.status();
                // A response of unknown length may be a stream, as that of a cell is.
                if response.body().size_hint().exact().is_none() {
                    let (name, value) = UNBUFFERED;
                    response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
                }
                let response = response.map(|body| pool.reuse_after(&self.gateway, connection, body));
                Ok(match cell {
                    Some(cell) => response.map(|body| cell.observe(status, body)),
                    None => response,
                })
            }
        }
    }

    /// Sends a request and waits for the head of the response. If the application has just closed a reused connection, a
    /// request that is safe to repeat goes to another one. `code` is that of the cell which it runs.
    async fn send(
        &self,
        pool: &Arc<Pool>,
        permit: &Permit,
        mut request: Request,
        code: Option<String>,
    ) -> Result<Sent, ApiError> {
        loop {
            let mut connection = pool.connection(&self.gateway, permit).await?;
            let cell = code.as_ref().and_then(|code| connection.start_cell(code));
            let (head, body) = request.into_parts();
            let is_repeatable = connection.is_reused && head.method.is_idempotent() && body.is_end_stream();
            let copy = is_repeatable.then(|| Request::from_parts(head.clone(), Body::empty()));
            let mut error = match connection.sender.try_send_request(Request::from_parts(head, body)).await {
                Ok(response) => return Ok(Sent { connection, response, cell }),
                Err(error) => error,
            };
            let repeated = error.take_message().or(copy).filter(|_| connection.is_reused);
            request = repeated.ok_or_else(|| no_response(permit.key.port, &error.into_error()))?;
        }
    }
}

/// The status is not 502, which the SDKs report as a timeout of the sandbox.
fn no_interpreter() -> ApiError {
    let message = format!(
        "no code interpreter listens on port {INTERPRETER_PORT} of this sandbox; run `sandkeeper template install \
         code-interpreter-v1`, and create the sandbox from that template; if it has that template, its server is \
         restarting, so try again"
    );
    ApiError::new(Reason::NoInterpreter, message)
}
