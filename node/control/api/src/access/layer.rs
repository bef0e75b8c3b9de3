//! Applies the gate to each call: at its start, and again for as long as it lasts.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use sandkeeper_statemachine::{Reach, Rejection};
use sandkeeper_transport::ConnectionInfo;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::audit::Audit;
use super::caller::Caller;
use super::gate::{Denial, Gate};
use super::open_calls::{OpenCalls, RECHECK};
use super::policy::{Rule, may_be_continued};
use super::presented::Presented;

/// How long a secured node keeps a call without credentials open, such as a health watch.
const PUBLIC_CALL_LIFETIME: Duration = Duration::from_mins(1);

/// The authorization layer of the API port.
#[derive(Clone)]
pub(crate) struct AccessLayer {
    pub gate: Gate,
    /// Builds the API's error for a denial.
    pub status: fn(&Denial) -> Status,
    open: Arc<OpenCalls<OpenCall>>,
}

impl AccessLayer {
    pub(crate) fn new(gate: Gate, status: fn(&Denial) -> Status) -> Self {
        Self { gate, status, open: OpenCalls::start(OpenCall::enforce) }
    }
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
        let mut inner = std::mem::replace(&mut self.inner, unready);
        let layer = self.layer.clone();
        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            let connection = parts.extensions.get::<ConnectionInfo>();
            let call = match OpenCall::admit(layer, parts.uri.path(), &parts.headers, connection).await {
                Ok(call) => Arc::new(call),
                Err(status) => return Ok(status.into_http()),
            };
            parts.extensions.insert(call.caller.clone());
            if call.reach.limit().is_some() {
                parts.extensions.insert(call.reach.clone());
            }
            let streams = call.rule.streams();
            if streams {
                call.layer.open.add(&call);
            }
            let guard = |body, side| if streams { call.guard(body, side) } else { body };
            let response = inner.call(Request::from_parts(parts, guard(body, Side::Request)));
            let response = tokio::select! {
                biased;
                response = Arc::clone(&call.audit).scope(response) => response?,
                status = call.ended() => return Ok(status.into_http()),
            };
            let Some(status) = Status::from_header_map(response.headers()) else {
                call.audit.log(None);
                return Ok(response.map(|body| guard(body, Side::Response)));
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
    rule: Rule,
    presented: Presented,
    caller: Caller,
    /// Whose resources the caller reached when the call began.
    reach: Reach,
    audit: Arc<Audit>,
    remote: Option<SocketAddr>,
    began: Instant,
    /// Why it was cut off.
    cut: OnceLock<Status>,
    was_cut: Notify,
    /// The request and response of a streaming call.
    bodies: [Slot; 2],
}

impl OpenCall {
    async fn admit(
        layer: AccessLayer,
        path: &str,
        headers: &HeaderMap,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Self, Status> {
        let rule =
            Rule::for_path(path).ok_or_else(|| Status::unimplemented("this node has no such method"))?;
        let remote = connection.and_then(|connection| connection.remote);
        let mut audit = Audit::new(rule.path, headers, remote);
        let admitted = async {
            if rule.is_public() {
                return Ok((Presented::default(), Caller::Anonymous));
            }
            let mut presented = Presented::read(headers, connection).map_err(Denial::Rejected)?;
            if !may_be_continued(path) {
                presented.continued_by = None;
            }
            let caller = layer.gate.admit(&presented, rule).await?;
            // These are set before the role is checked, so that the line of a refusal names the caller.
            audit.caller = caller.clone();
            audit.issuer = layer.gate.issuer(&presented);
            layer.gate.note_use(&presented);
            rule.check(&caller).map_err(Denial::Rejected)?;
            Ok((presented, caller))
        };
        let (presented, caller) = admitted.await.map_err(|denial| {
            let status = (layer.status)(&denial);
            layer.gate.record(&status, path, None, remote);
            audit.log(Some(&status));
            status
        })?;
        Ok(Self {
            reach: layer.gate.reach(&caller),
            layer,
            rule,
            presented: Presented { is_open: true, ..presented },
            caller,
            audit: audit.admitted(),
            remote,
            began: Instant::now(),
            cut: OnceLock::new(),
            was_cut: Notify::new(),
            bodies: Default::default(),
        })
    }

    fn record(&self, status: &Status) {
        self.layer.gate.record(status, self.rule.path, Some(&self.caller), self.remote);
        self.audit.log(Some(status));
    }

    /// If the call is no longer authorized, records the status that ends it, and returns that.
    fn recheck(&self) -> Option<Status> {
        let AccessLayer { gate, status, .. } = &self.layer;
        let status = if let Some(status) = self.cut.get() {
            status.clone()
        } else if self.rule.is_public() {
            let is_over = self.began.elapsed() >= PUBLIC_CALL_LIFETIME && gate.is_secured();
            is_over.then(|| {
                Status::unavailable("a call without credentials lasts at most one minute; call again")
            })?
        } else {
            match gate.check(&self.presented, self.rule).err().or_else(|| self.loss_of_reach())? {
                Denial::Stale if self.rule.is_at_most_once() => status(&Denial::StaleExec),
                denial => status(&denial),
            }
        };
        let is_first_cut = self.cut.set(status.clone()).is_ok();
        if is_first_cut {
            self.record(&status);
        }
        Some(status)
    }

    /// The denial of a call whose sandbox was transferred, or whose namespace has become private.
    fn loss_of_reach(&self) -> Option<Denial> {
        let gate = &self.layer.gate;
        let reach = gate.reach(&self.caller);
        reach.limit()?;
        if self.rule.is_watch() {
            return self.reach.limit().is_none().then_some(Denial::Narrowed);
        }
        let id = self.audit.found_sandbox().filter(|id| gate.is_beyond(&reach, id))?;
        Some(Denial::Rejected(Rejection::PermissionDenied(format!(
            "sandbox {id} is now private to its owner"
        ))))
    }

    fn guard(self: &Arc<Self>, body: Body, side: Side) -> Body {
        *self.bodies[side as usize].body.lock() = Some(body);
        Body::new(Guarded { call: Arc::clone(self), side, has_ended: false })
    }

    /// Returns when the call is no longer authorized.
    async fn ended(self: &Arc<Self>) -> Status {
        if !self.rule.streams() {
            // Most calls end sooner, and never take the shared lock.
            sleep(RECHECK).await;
            let may_continue = self.enforce();
            if may_continue {
                self.layer.open.add(self);
            }
        }
        loop {
            if let Some(status) = self.cut.get() {
                return status.clone();
            }
            self.was_cut.notified().await;
        }
    }

    /// Cuts off a call that is no longer authorized, and returns whether it may continue. It drops the bodies, because they
    /// are not polled while their client does not read.
    fn enforce(&self) -> bool {
        let is_authorized = self.recheck().is_none();
        if !is_authorized {
            self.bodies.iter().for_each(Slot::clear);
            self.was_cut.notify_one();
        }
        is_authorized
    }
}

#[derive(Clone, Copy)]
enum Side {
    Request,
    Response,
}

#[derive(Default)]
struct Slot {
    body: Mutex<Option<Body>>,
    reader: AtomicWaker,
}

impl Slot {
    fn clear(&self) {
        // A response can own its request, so it is dropped outside the lock.
        let body = self.body.lock().take();
        drop(body);
        self.reader.wake();
    }
}

/// A body that ends with the call's status when the call is cut off.
struct Guarded {
    call: Arc<OpenCall>,
    side: Side,
    has_ended: bool,
}

impl HttpBody for Guarded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let slot = &self.call.bodies[self.side as usize];
        slot.reader.register(context.waker());
        if self.call.cut.get().is_none()
            && let Some(body) = slot.body.lock().as_mut()
        {
            return Pin::new(body).poll_frame(context);
        }
        self.has_ended = true;
        let mut trailers = HeaderMap::new();
        Poll::Ready(self.call.cut.get().map(|status| match self.side {
            Side::Request => Err(status.clone()),
            Side::Response => status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)),
        }))
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.call.bodies[self.side as usize].clear();
    }
}
