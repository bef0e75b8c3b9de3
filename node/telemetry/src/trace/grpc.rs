//! The spans of gRPC calls. A span lasts until the end of its response, also for a stream.

use std::task::{Context, Poll};

use axum::http::{HeaderMap, Request, Response};
use futures::future::{BoxFuture, Either};
use http_body_util::BodyExt as _;
use opentelemetry::trace::SpanKind;
use tonic::Code;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Layer, Service};

use super::context::TraceContext;
use super::span::Span;
use super::tracer::is_enabled;

const STATUS_CODE: &str = "rpc.grpc.status_code";

/// Traces the calls of a server. Callers' sampling decisions are followed, so put it behind authentication.
#[derive(Clone, Copy, Debug)]
pub struct ServerLayer(fn(&str) -> bool);

impl ServerLayer {
    /// Traces the calls whose path `is_traced` accepts.
    pub fn new(is_traced: fn(&str) -> bool) -> Self {
        Self(is_traced)
    }
}

impl<S> Layer<S> for ServerLayer {
    type Service = Traced<S>;

    fn layer(&self, inner: S) -> Traced<S> {
        Traced { is_traced: self.0, inner }
    }
}

/// A service behind [`ServerLayer`].
#[derive(Clone, Debug)]
pub struct Traced<S> {
    is_traced: fn(&str) -> bool,
    inner: S,
}

impl<S> Service<Request<Body>> for Traced<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static, Error: 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if !is_enabled() || !(self.is_traced)(request.uri().path()) {
            return Either::Left(self.inner.call(request));
        }
        let name = request.uri().path().trim_start_matches('/');
        let span = Span::for_request(TraceContext::from_headers(request.headers()), name.to_owned());
        describe(&span, name);
        let response = span.clone().scope(self.inner.call(request));
        Either::Right(Box::pin(finish(span, is_server_error, response)))
    }
}

/// Sends a request as a child of the current span, if there is one.
pub fn send(
    channel: &mut Channel,
    mut request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, tonic::transport::Error>> {
    let uri = request.uri().clone();
    let span = client_span(uri.path(), request.headers_mut());
    Box::pin(finish(span, is_client_error, channel.call(request)))
}

/// Like [`send`], for a call that travels inside a stream. The returned function records its status.
pub fn multiplexed(path: &str, headers: &mut HeaderMap) -> Box<dyn FnOnce(Code) + Send> {
    let span = client_span(path, headers);
    Box::new(move |code| record_status(&span, is_client_error, code))
}

fn client_span(path: &str, headers: &mut HeaderMap) -> Span {
    let name = path.trim_start_matches('/');
    let span = Span::current().child(SpanKind::Client, name.to_owned());
    describe(&span, name);
    if let Some(context) = span.context() {
        context.add_to(headers);
    }
    span
}

/// Sets the attributes of a call to `package.Service/Method`.
fn describe(span: &Span, name: &str) {
    let (service, method) = name.split_once('/').unwrap_or((name, ""));
    span.set("rpc.system", "grpc");
    span.set("rpc.service", service);
    span.set("rpc.method", method);
    // This stays if the call is dropped before it has a status.
    span.set_number(STATUS_CODE, Code::Cancelled as u64);
}

/// The other codes are the caller's fault.
fn is_server_error(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss)
}

fn is_client_error(code: Code) -> bool {
    code != Code::Ok
}

fn record_status(span: &Span, is_error: fn(Code) -> bool, code: Code) {
    span.set_number(STATUS_CODE, code as u64);
    if is_error(code) {
        span.fail(format_args!("{code:?}"));
    }
}

/// Records the status, which is in the headers of an empty response and in the trailers of any other.
async fn finish<E>(
    span: Span,
    is_error: fn(Code) -> bool,
    response: impl Future<Output = Result<Response<Body>, E>>,
) -> Result<Response<Body>, E> {
    if !span.is_recording() {
        return response.await;
    }
    let record = move |code: Code| record_status(&span, is_error, code);
    let response = response.await.inspect_err(|_| record(Code::Unavailable))?;
    if let Some(code) = code_in(response.headers()) {
        record(code);
        return Ok(response);
    }
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(code) = frame.trailers_ref().and_then(code_in) {
                record(code);
            }
            frame
        }))
    }))
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|value| Code::from_bytes(value.as_bytes()))
}
