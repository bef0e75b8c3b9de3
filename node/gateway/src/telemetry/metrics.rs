//! The gateway's metrics. No label value comes from a request: routes are templates, and methods a fixed list.

use std::time::Duration;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use sandkeeper_telemetry::metrics::{Labels, latency_histogram};

const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
const PREVIEW: &str = "preview";

type RouteLabels<const N: usize> = [(&'static str, String); N];

/// The route that made a response. It is an extension of that response.
#[derive(Clone)]
pub(crate) struct Route {
    api: &'static str,
    template: Option<MatchedPath>,
}

impl Route {
    /// Any path of a sandbox's own server.
    pub(crate) const PREVIEW: Self = Self { api: PREVIEW, template: None };
    const NONE: Self = Self { api: "none", template: None };

    /// Marks the responses of `routes` as those of `api`.
    pub(crate) fn mark<S: Clone + Send + Sync + 'static>(api: &'static str, routes: Router<S>) -> Router<S> {
        routes.route_layer(from_fn(move |request: Request, next: Next| async move {
            let template = request.extensions().get::<MatchedPath>().cloned();
            let mut response = next.run(request).await;
            response.extensions_mut().insert(Self { api, template });
            response
        }))
    }
}

pub(crate) struct Metrics {
    requests: Family<RouteLabels<4>, Counter>,
    request_seconds: Family<RouteLabels<2>, Histogram>,
    pub(crate) connections: Gauge,
    ssh_logins: Family<Labels<1>, Counter>,
    ssh_sessions: Gauge,
}

/// How an attempt to log in over SSH ended.
#[derive(Clone, Copy)]
pub(crate) enum SshLogin {
    Ok,
    Failed,
    /// A limit closed the connection before its handshake.
    Limited,
}

impl SshLogin {
    fn label(self) -> Labels<1> {
        let value = match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Limited => "limited",
        };
        [("outcome", value)]
    }
}

/// Counts an SSH session until it is dropped.
pub(crate) struct SshSession(Gauge);

impl Drop for SshSession {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let ssh_logins = Family::<Labels<1>, Counter>::default();
        // A rate needs a sample from before the first increment.
        for outcome in [SshLogin::Ok, SshLogin::Failed, SshLogin::Limited] {
            ssh_logins.get_or_create(&outcome.label()).inc_by(0);
        }
        Self {
            requests: Family::default(),
            request_seconds: Family::new_with_constructor(latency_histogram),
            connections: Gauge::default(),
            ssh_logins,
            ssh_sessions: Gauge::default(),
        }
    }

    pub(crate) fn register(&self, to: &mut Registry) {
        to.register("gateway_requests", "HTTP requests that received a response", self.requests.clone());
        let help = "Time from the headers of a request to those of its response";
        to.register("gateway_request_seconds", help, self.request_seconds.clone());
        to.register("gateway_connections", "Open HTTP connections", self.connections.clone());
        to.register("gateway_ssh_logins", "SSH logins, by outcome", self.ssh_logins.clone());
        to.register("gateway_ssh_sessions", "SSH connections that are logged in", self.ssh_sessions.clone());
    }

    pub(crate) fn count_request(&self, method: &Method, response: &Response, time: Duration) {
        let route = response.extensions().get::<Route>().cloned().unwrap_or(Route::NONE);
        let api = ("api", route.api.to_owned());
        let template = ("route", route.template.as_ref().map_or("", MatchedPath::as_str).to_owned());
        let method = METHODS.into_iter().find(|known| *known == method.as_str()).unwrap_or("other");
        let status = ("status", status_label(route.api, response.status()));
        self.request_seconds.get_or_create(&[api.clone(), template.clone()]).observe(time.as_secs_f64());
        self.requests.get_or_create(&[api, template, ("method", method.to_owned()), status]).inc();
    }

    pub(crate) fn count_ssh_login(&self, outcome: SshLogin) {
        self.ssh_logins.get_or_create(&outcome.label()).inc();
    }

    pub(crate) fn open_ssh_session(&self) -> SshSession {
        self.count_ssh_login(SshLogin::Ok);
        self.ssh_sessions.inc();
        SshSession(self.ssh_sessions.clone())
    }
}

/// A sandbox chooses the status of a preview, so only its class is a label.
fn status_label(api: &str, status: StatusCode) -> String {
    if api == PREVIEW { format!("{}xx", status.as_u16() / 100) } else { status.as_str().to_owned() }
}
