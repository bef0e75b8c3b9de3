//! The gateway's part of the audit log for HTTP. Control nodes log the calls that reach them, so the gateway only tells
//! them where a request came from, and logs the requests that it refuses itself.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use axum::extract::{ConnectInfo, MatchedPath, Request};
use axum::http::Method;
use sandkeeper_client::{Client, v1};
use sandkeeper_telemetry::audit::{Outcome, log};

/// The header with which the console marks its calls of the REST API.
const INTERFACE_HEADER: &str = "sandkeeper-interface";

tokio::task_local! {
    static CURRENT: Source;
}

/// What the audit log knows about a request. It has no URL, because that may hold a token.
pub(crate) struct Source {
    interface: &'static str,
    remote: Option<SocketAddr>,
    route: Option<(Method, MatchedPath)>,
    /// Where the request is addressed to.
    sandbox: Option<SandboxPort>,
    identity: OnceLock<Arc<v1::WhoAmIResponse>>,
}

/// A port of a sandbox.
pub(crate) struct SandboxPort {
    pub sandbox_id: String,
    pub port: u16,
}

impl Source {
    /// `api` is the name that the metrics have for the request's routes.
    pub(crate) fn new(api: &'static str, request: &Request, sandbox: Option<SandboxPort>) -> Self {
        let interface = match api {
            "rest" if request.headers().get(INTERFACE_HEADER).is_some_and(|name| name == "console") => {
                "console"
            }
            "envd" => "e2b",
            api => api,
        };
        let remote = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
        let route =
            request.extensions().get::<MatchedPath>().map(|path| (request.method().clone(), path.clone()));
        Self { interface, remote, route, sandbox, identity: OnceLock::new() }
    }

    /// Makes this the current request while `handler` runs.
    pub(crate) fn scope<T>(self, handler: impl Future<Output = T>) -> impl Future<Output = T> {
        CURRENT.scope(self, handler)
    }
}

/// A client whose calls name the current request's interface and address, also from other tasks.
pub(crate) fn attributed(client: &Client) -> Client {
    let attributed = CURRENT.try_with(|source| client.with_interface(source.interface, source.remote));
    attributed.unwrap_or_else(|_| client.clone())
}

/// The address of the current request.
pub(crate) fn address() -> Option<IpAddr> {
    Some(CURRENT.try_with(|source| source.remote).ok()??.ip())
}

/// Notes whose token the current request has.
pub(crate) fn identify(identity: &Arc<v1::WhoAmIResponse>) {
    let _ = CURRENT.try_with(|source| source.identity.set(Arc::clone(identity)));
}

/// Logs that the gateway has refused the current request.
pub(crate) fn log_refusal(reason: &str, message: &str) {
    let _ = CURRENT.try_with(|source| {
        let identity = source.identity.get();
        let sandbox = source.sandbox.as_ref();
        let principal =
            identity.map(|identity| match identity.owner.as_ref().filter(|_| identity.signed_in) {
                Some(v1::Owner { id, name }) if name.is_empty() => format!("login {id}"),
                Some(v1::Owner { id, name }) => format!("login {name} ({id})"),
                None => format!("token {}", identity.name),
            });
        log("call", Outcome::Refused, principal.as_deref(), |line| {
            let route = source.route.as_ref().map(|(method, path)| format!("{method} {}", path.as_str()));
            line.add("interface", source.interface)
                .add_some("remote", source.remote)
                .add_some("method", route)
                .add_some("namespace", identity.map(|identity| &identity.namespace))
                .add_some("sandbox_id", sandbox.map(|sandbox| &sandbox.sandbox_id))
                .add_some("port", sandbox.map(|sandbox| sandbox.port))
                .add("reason", reason)
                .add("detail", message);
        });
    });
}
