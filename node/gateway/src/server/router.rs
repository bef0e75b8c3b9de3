//! Sends each request to the gateway's own routes, to a sandbox's commands and files, or to a port of a sandbox.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Method, StatusCode, Uri, Version};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http_body_util::BodyExt;
use sandkeeper_client::Reason;
use sandkeeper_telemetry::trace;
use sandkeeper_vocabulary::ports::ENVD_PORT;
use tower::ServiceExt;

use super::unread_body::close_unless_read;
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::preview::Previews;
use crate::request::host::Addressed;
use crate::telemetry::audit::{SandboxPort, Source};
use crate::telemetry::metrics::Route;
use crate::{console, e2b, judge, judge0, registry, rest, sandbox_fusion};

/// Responds without a token, and without a call to the cluster, while the gateway serves.
pub(crate) const HEALTH_PATH: &str = "/healthz";

/// All routes of a gateway. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Routes {
    gateway: Gateway,
    own: Router,
    registry: Router,
    envd: Router,
    previews: Arc<Previews>,
}

impl Routes {
    pub(crate) fn new(gateway: &Gateway) -> Self {
        let finish = |routes: Router<Gateway>| {
            let routes = routes.fallback(no_route).method_not_allowed_fallback(wrong_method);
            routes.layer(from_fn(close_unless_read)).with_state(gateway.clone())
        };
        let traced = |routes: Router<Gateway>| trace::http::traced(routes, gateway.config().https);
        let own = audited("rest", traced(rest::routes(judge::routes())))
            .merge(audited("e2b", traced(e2b::api::routes())))
            .merge(audited("judge0", traced(judge0::routes(gateway))))
            .merge(audited("sandbox-fusion", traced(sandbox_fusion::routes())))
            .merge(Route::mark("console", console::routes()))
            .merge(audited("envd", traced(e2b::envd::unaddressed_routes())))
            .merge(Route::mark("health", Router::new().route(HEALTH_PATH, get(health))));
        let envd = audited("envd", traced(e2b::envd::routes()));
        let registry = finish(audited("registry", traced(registry::routes())));
        let previews = Arc::new(Previews::new(gateway));
        Self { gateway: gateway.clone(), previews, own: finish(own), registry, envd: finish(envd) }
    }

    pub(crate) async fn serve(self, request: Request) -> Response {
        let gateway = self.gateway.clone();
        let method = request.method().clone();
        let began = Instant::now();
        let in_progress = gateway.in_progress().token();
        let is_http1 = request.version() < Version::HTTP_2;
        let mut response = self.dispatch(request).await;
        // The next connection goes to another gateway. HTTP/2 gets no GOAWAY yet, because some clients then fail their streams.
        if gateway.is_draining() && is_http1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        gateway.metrics().count_request(&method, &response, began.elapsed());
        holding(response, in_progress)
    }

    async fn dispatch(self, mut request: Request) -> Response {
        let domain = self.gateway.config().domain.as_deref();
        let routes = match Addressed::from_request(request.uri(), request.headers(), domain) {
            Err(error) => return without_sniffing(error.into_response()),
            Ok(None) => match registry::routable(request.uri()) {
                Some(uri) => {
                    *request.uri_mut() = uri;
                    self.registry
                }
                None => self.own,
            },
            Ok(Some(addressed)) if addressed.port != ENVD_PORT => {
                let source = source("preview", &request, Some(&addressed));
                let mut response = source.scope(self.previews.serve(addressed, request)).await;
                response.extensions_mut().insert(Route::PREVIEW);
                return response;
            }
            Ok(Some(addressed)) => {
                request.extensions_mut().insert(addressed);
                self.envd
            }
        };
        let admission = Admission::new(self.gateway.capacity().clone());
        request.extensions_mut().insert(admission.clone());
        holding(without_sniffing(routes.oneshot(request).await.into_response()), admission)
    }
}

/// Marks `routes` as those of `api`, for the metrics and the audit log.
fn audited(api: &'static str, routes: Router<Gateway>) -> Router<Gateway> {
    Route::mark(api, routes).route_layer(from_fn(move |request: Request, next: Next| {
        let source = source(api, &request, request.extensions().get());
        source.scope(next.run(request))
    }))
}

fn source(api: &'static str, request: &Request, to: Option<&Addressed>) -> Source {
    Source::new(api, request, to.map(|to| SandboxPort { sandbox_id: to.sandbox_id.clone(), port: to.port }))
}

/// Keeps `held` for as long as the body of the response exists.
pub(crate) fn holding(response: Response, held: impl Send + 'static) -> Response {
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &held;
            error
        }))
    })
}

/// Keeps browsers from interpreting a log or a file as a page or a script.
fn without_sniffing(mut response: Response) -> Response {
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn health(State(gateway): State<Gateway>) -> (StatusCode, &'static str) {
    if gateway.is_draining() {
        (StatusCode::SERVICE_UNAVAILABLE, "the gateway is shutting down\n")
    } else {
        (StatusCode::OK, "ok\n")
    }
}

async fn no_route(method: Method, uri: Uri) -> ApiError {
    ApiError::not_found(format!("there is no route {method} {}", uri.path()))
}

async fn wrong_method(method: Method, uri: Uri) -> ApiError {
    let message = format!("{} does not support the method {method}", uri.path());
    ApiError::new(Reason::MethodNotAllowed, message)
}
