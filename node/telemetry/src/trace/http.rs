//! The spans of HTTP requests from untrusted callers.

use axum::Router;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use http_body_util::BodyExt as _;

use super::context::TraceContext;
use super::span::Span;
use super::tracer::is_enabled;

/// The most characters of `url.path`.
const PATH_CHARS: usize = 256;

/// Traces the routes that `routes` has so far, if tracing is on. `https`: whether callers use it.
pub fn traced<S: Clone + Send + Sync + 'static>(routes: Router<S>, https: bool) -> Router<S> {
    if is_enabled() { routes.route_layer(from_fn_with_state(https, serve)) } else { routes }
}

async fn serve(State(https): State<bool>, request: Request, next: Next) -> Response {
    let span = start(&request, https);
    let response = span.clone().scope(next.run(request)).await;
    if !span.is_recording() {
        return response;
    }
    let status = response.status();
    span.set_number("http.response.status_code", status.as_u16().into());
    if status.is_server_error() {
        span.fail(status.as_u16());
    }
    // The span lasts for as long as the body exists.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            span.fail("response_interrupted");
            error
        }))
    })
}

fn start(request: &Request, https: bool) -> Span {
    let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
    // Backends index spans by name, so callers must not be able to invent names.
    let (method, verb) = match request.method().as_str() {
        known @ ("GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS") => (known, known),
        _ => ("_OTHER", "HTTP"),
    };
    let span =
        Span::for_untrusted_request(TraceContext::from_headers(request.headers()), format!("{verb} {route}"));
    span.set("http.request.method", method);
    span.set("http.route", route);
    span.set("url.scheme", if https { "https" } else { "http" });
    span.set("url.path", format_args!("{:.PATH_CHARS$}", request.uri().path()));
    span
}
