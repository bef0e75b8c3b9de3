//! Applies the gate to each call: at its start, and again for as long as it lasts.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use sandkeeper_transport::ConnectionInfo;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::caller::Caller;
use super::gate::{Denial, Gate};
use super::policy::Rule;
use super::presented::Presented;

/// How often the credentials of an open call are checked.
const RECHECK: Duration = Duration::from_millis(500);
/// How long a secured node keeps a call without credentials open, such as a health watch.
const PUBLIC_CALL_LIFETIME: Duration = Duration::from_mins(1);

/// The authorization layer of the API port.
#[derive(Clone)]
pub(crate) struct AccessLayer {
    pub gate: Gate,
    /// Builds the API's error for a denial.
    pub status: fn(&Denial) -> Status,
}

impl<S> Layer<S> for AccessLayer {
    type Service = Authorized<S>;

    fn layer(&self, inner: S) -> Authorized<S> {
        Authorized { layer: self.clone(), inner }
    }
}

/// A service behind [`AccessLayer`].
#[derive(Clone)]
pub(crate) struct Authorized<S> {
    layer: AccessLayer,
    inner: S,
}

impl<S> Service<Request<Body>> for Authorized<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The clone has not been polled for readiness, so it stays here.
        let unready = self.inner.clone();
        let (mut inner, layer) = (std::mem::replace(&mut self.inner, unready), self.layer.clone());
        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            let connection = parts.extensions.get::<ConnectionInfo>();
            let call = match OpenCall::admit(layer, parts.uri.path(), &parts.headers, connection).await {
                Ok(call) => Arc::new(call),
                Err(status) => return Ok(status.into_http()),
            };
            parts.extensions.insert(call.caller.clone());
            let response = inner.call(Request::from_parts(parts, Guarded::wrap(body, &call, Side::Request)));
            let response = tokio::select! {
                biased;
                response = response => response?,
                status = call.ended() => return Ok(status.into_http()),
            };
            let Some(status) = Status::from_header_map(response.headers()) else {
                return Ok(response.map(|body| Guarded::wrap(body, &call, Side::Response)));
            };
            if call.cut.get().is_none() {
                call.record(&status);
            }
            Ok(response)
        })
    }
}

/// A call that was admitted.
struct OpenCall {
    layer: AccessLayer,
    path: &'static str,
    rule: Rule,
    presented: Presented,
    caller: Caller,
    remote: Option<SocketAddr>,
    began: Instant,
    /// Why it was cut off.
    cut: OnceLock<Status>,
}

impl OpenCall {
    async fn admit(
        layer: AccessLayer,
        path: &str,
        headers: &HeaderMap,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Self, Status> {
        let (path, rule) =
            Rule::of(path).ok_or_else(|| Status::unimplemented("this node has no such method"))?;
        let remote = connection.and_then(|connection| connection.remote);
        let admitted = async {
            if rule.is_public() {
                return Ok((Presented::default(), Caller::Anonymous));
            }
            let presented = Presented::read(headers, connection).map_err(Denial::Rejected)?;
            let caller = layer.gate.admit(&presented, rule, path).await?;
            Ok((presented, caller))
        };
        let (presented, caller) = admitted.await.map_err(|denial| {
            let status = (layer.status)(&denial);
            layer.gate.record(&status, path, None, remote);
            status
        })?;
        Ok(Self { layer, path, rule, presented, caller, remote, began: Instant::now(), cut: OnceLock::new() })
    }

    fn record(&self, status: &Status) {
        self.layer.gate.record(status, self.path, Some(&self.caller), self.remote);
    }

    /// The status with which the call must end, if it may not go on.
    fn recheck(&self) -> Option<Status> {
        let AccessLayer { gate, status } = &self.layer;
        let status = if let Some(status) = self.cut.get() {
            status.clone()
        } else if self.rule.is_public() {
            let is_over = self.began.elapsed() >= PUBLIC_CALL_LIFETIME && gate.is_secured();
            is_over.then(|| {
                Status::unavailable("a call without credentials lasts at most one minute; call again")
            })?
        } else {
            status(&gate.check(&self.presented, self.rule).err()?)
        };
        if self.cut.set(status.clone()).is_ok() {
            self.record(&status);
        }
        Some(status)
    }

    /// Returns when the call may not go on.
    async fn ended(&self) -> Status {
        loop {
            sleep(RECHECK).await;
            if let Some(status) = self.recheck() {
                return status;
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Request,
    Response,
}

/// A body that ends when its call may not go on. Each side of a call has one, because either can outlast the other.
struct Guarded {
    /// None once it was cut off.
    body: Option<Body>,
    call: Arc<OpenCall>,
    side: Side,
    due: Instant,
    /// Created only if the body has to wait, which those of most unary calls do not.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Guarded {
    fn wrap(body: Body, call: &Arc<OpenCall>, side: Side) -> Body {
        Body::new(Self {
            body: Some(body),
            call: Arc::clone(call),
            side,
            due: call.began + RECHECK,
            timer: None,
        })
    }
}

impl HttpBody for Guarded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            let Some(body) = &mut this.body else { return Poll::Ready(None) };
            let now = Instant::now();
            if now >= this.due || this.call.cut.get().is_some() {
                if let Some(status) = this.call.recheck() {
                    this.body = None;
                    let mut trailers = HeaderMap::new();
                    let frame = match this.side {
                        Side::Request => Err(status),
                        Side::Response => {
                            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
                        }
                    };
                    return Poll::Ready(Some(frame));
                }
                (this.due, this.timer) = (now + RECHECK, None);
            }
            if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
                return Poll::Ready(frame);
            }
            ready!(this.timer.get_or_insert_with(|| Box::pin(sleep_until(this.due))).as_mut().poll(context));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}
