//! Rate and concurrency limits for each principal, applied after authorization.
//!
//! Users, viewers and each namespace that a gateway acts for are limited. Admins, operators, agents, nodes and the
//! anonymous callers of an open cluster are not. Each node counts on its own. All principals of a namespace also
//! have one share of the node's calls, connections and request buffers.

mod allowance;
pub(crate) mod bucket;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{Request, Response};
use futures::future::{BoxFuture, Either, FutureExt, TryFutureExt, ready};
use http_body_util::BodyExt;
use sandkeeper_control_ingress::bounds;
use sandkeeper_control_ingress::rpcs;
use sandkeeper_control_metrics::{Metrics, OneLabel};
use sandkeeper_control_settings::{Reloadable, UserLimits};
use sandkeeper_proto::Reason;
use sandkeeper_proto::rpc::Limit;
use sandkeeper_statemachine::Label;
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;
use tonic::body::Body;
use tower::{Layer, Service};

pub(crate) use self::allowance::CreateRate;
use self::allowance::Slots;
use self::table::Table;
use crate::access::Caller;

/// How long a rejection is held back. A client that ignores retry hints would otherwise get rejections as fast as the
/// node can produce them, and take its CPUs that way.
const REJECTION_DELAY: Duration = Duration::from_millis(100);
/// The most concurrent health, reflection and `GetTrust` calls without credentials. They need none, and may stay open.
const MAX_ANONYMOUS_STANDARD_CALLS: usize = 4_096;

/// The pool of the calls in progress of limited principals. Most of them wait or stream.
const MAX_CALLS: usize = 32_768;
/// The pool of their connections that are exempt from eviction, if the open file limit allows as many.
const MAX_TRUSTED_CONNECTIONS: usize = 65_536;

const RAISE_FILES: &str = "raise the open file limit (ulimit -n) on the control node";

/// Counts a call against its principal, and against its namespace's share.
struct Admitted {
    _principal: OwnedSemaphorePermit,
    _namespace: Option<Permit>,
}

/// The layer that applies the limits.
#[derive(Clone)]
pub(crate) struct Limits(Arc<Shared>);

struct Shared {
    table: Table,
    standard_calls: Slots,
    calls: Pool,
    connections: Pool,
    metrics: Arc<Metrics>,
}

impl Limits {
    pub(crate) fn new(limits: Reloadable<UserLimits>, metrics: Arc<Metrics>) -> Self {
        let table = Table::new(limits, Arc::clone(&metrics));
        let connections = bounds::share_of_files(5, MAX_TRUSTED_CONNECTIONS / 2) * 2;
        let remedy = if connections < MAX_TRUSTED_CONNECTIONS { RAISE_FILES } else { "add control nodes" };
        Self(Arc::new(Shared {
            table,
            standard_calls: Slots::new(MAX_ANONYMOUS_STANDARD_CALLS),
            calls: Pool::new(MAX_CALLS, "calls in progress on this node", "add control nodes"),
            connections: Pool::new(connections, "connections of this node", remedy),
            metrics,
        }))
    }

    /// Admits a call, with a permit if it is limited, or returns its rejection.
    fn admit(
        &self,
        request: &mut Request<Body>,
    ) -> Result<Option<Admitted>, BoxFuture<'static, Response<Body>>> {
        if bounds::is_excess(request.extensions()) {
            let message =
                format!("this node has no file left for another connection; close some, or {RAISE_FILES}");
            return Err(ready(self.reject_connection(message).into_http()).boxed());
        }
        let path = request.uri().path();
        let limited = match request.extensions().get() {
            None | Some(Caller::Anonymous) if rpcs::is_public(path) => {
                let permit = self.0.standard_calls.take().ok_or_else(|| self.reject_standard_call())?;
                return Ok(Some(Admitted { _principal: permit, _namespace: None }));
            }
            // Without credentials these calls fail, so they earn their connection no trust.
            None | Some(Caller::Anonymous) if path.starts_with("/sandkeeper.v1.CertificateService/") => {
                return Ok(None);
            }
            Some(Caller::Client(principal)) => {
                self.0.table.allowance(principal).map(|allowance| (allowance, principal.namespace.as_ref()))
            }
            _ => None,
        };
        let Some((allowance, namespace)) = limited else {
            bounds::trust(request.extensions());
            return Ok(None);
        };
        let claim = Claim::namespace(namespace.map_or("", Label::as_str));
        let limit = rpcs::limit(path);
        let trusted = bounds::trust_within(request.extensions(), || self.0.connections.take(&claim));
        if let Some(namespace) = namespace {
            bounds::charge_to(request.extensions(), namespace);
        }
        let own = match trusted {
            // The connection may be evicted at any time, which would cut a stream without a message.
            Err(full) if limit == Limit::Stream => Err(self.reject_connection(full.to_string())),
            _ if path.starts_with("/sandkeeper.v1.MultiplexService/") => {
                allowance.admit_write_session().map_err(|exceeded| allowance.reject(exceeded))
            }
            _ => allowance.admit(limit).map_err(|exceeded| allowance.reject(exceeded)),
        };
        let admitted =
            own.and_then(|own| Ok(Admitted { _principal: own, _namespace: self.take_share(&claim, limit)? }));
        let permit = admitted.map_err(|status| {
            let delayed = allowance.delayed_rejections.take();
            async move {
                if delayed.is_some() {
                    sleep(REJECTION_DELAY).await;
                }
                drop(delayed);
                status.into_http()
            }
            .boxed()
        })?;
        request.extensions_mut().insert(CreateRate(Some(allowance)));
        Ok(Some(permit))
    }

    /// Counts a call against its namespace's share. Calls that free capacity always pass.
    fn take_share(&self, claim: &Claim, limit: Limit) -> Result<Option<Permit>, tonic::Status> {
        (limit != Limit::Release).then(|| self.0.calls.take(claim)).transpose().map_err(|full| {
            self.0
                .metrics
                .limited_calls
                .get_or_create(&OneLabel { name: "limit", value: "namespace_calls" })
                .inc();
            bounds::exhausted(Reason::TooManyCalls, full.to_string(), Duration::from_secs(1))
        })
    }

    /// A client that gets `TOO_MANY_STREAMS` tries each other node once.
    fn reject_connection(&self, message: String) -> tonic::Status {
        self.0.metrics.limited_calls.get_or_create(&OneLabel { name: "limit", value: "connections" }).inc();
        bounds::exhausted(Reason::TooManyStreams, message, Duration::from_secs(1))
    }

    fn reject_standard_call(&self) -> BoxFuture<'static, Response<Body>> {
        self.0.metrics.limited_calls.get_or_create(&OneLabel { name: "limit", value: "anonymous" }).inc();
        let message = format!(
            "this node has reached its limit of {MAX_ANONYMOUS_STANDARD_CALLS} calls without \
             credentials; try again shortly"
        );
        ready(bounds::exhausted(Reason::TooManyCalls, message, Duration::from_secs(1)).into_http()).boxed()
    }
}

impl<S> Layer<S> for Limits {
    type Service = Limited<S>;

    fn layer(&self, inner: S) -> Limited<S> {
        Limited { limits: self.clone(), inner }
    }
}

/// A service behind [`Limits`].
#[derive(Clone)]
pub(crate) struct Limited<S> {
    limits: Limits,
    inner: S,
}

impl<S> Service<Request<Body>> for Limited<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static, Error: 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.limits.admit(&mut request) {
            Ok(None) => Either::Left(self.inner.call(request)),
            Ok(Some(permit)) => {
                let response = self.inner.call(request);
                Either::Right(response.map_ok(|response| response.map(|body| holding(body, permit))).boxed())
            }
            Err(rejection) => Either::Right(rejection.map(Ok).boxed()),
        }
    }
}

/// Keeps `permit` until the response has been sent or its client is gone.
fn holding(body: Body, permit: Admitted) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _held = &permit;
        frame
    }))
}
