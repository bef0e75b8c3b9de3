//! Translates the cluster times in responses to real time. See [`Timeline`].

use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, TryFutureExt};
use http_body::Frame;
use http_body_util::BodyExt;
use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_control_ingress::rpcs::PREFIX_BYTES;
use sandkeeper_proto::times::{Layout, layout_of};
use sandkeeper_statemachine::{Timeline, Timestamp};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::{Layer, Service};

#[derive(Clone)]
pub(super) struct RealTimeLayer(pub Replica);

impl<S> Layer<S> for RealTimeLayer {
    type Service = RealTime<S>;

    fn layer(&self, inner: S) -> RealTime<S> {
        RealTime { replica: self.0.clone(), inner }
    }
}

#[derive(Clone)]
pub(super) struct RealTime<S> {
    replica: Replica,
    inner: S,
}

impl<S> Service<Request<Body>> for RealTime<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(layout) = layout_of(request.uri().path()) else {
            return Either::Left(self.inner.call(request));
        };
        let replica = self.replica.clone();
        // A stream may outlast a correction, so each frame gets the current timeline.
        let translate = move |frame: Frame<Bytes>| {
            let corrected = replica.look(|view| {
                let timeline = view.state.timeline();
                timeline.is_corrected().then(|| timeline.clone())
            });
            let Some(timeline) = corrected else { return frame };
            frame.map_data(|data| in_real_time(&data, layout, &timeline).unwrap_or(data))
        };
        let wrap = move |response: Response<Body>| response.map(|body| Body::new(body.map_frame(translate)));
        Either::Right(self.inner.call(request).map_ok(wrap).boxed())
    }
}

/// tonic puts only whole messages into a frame, and this server compresses none. `None` if a frame is otherwise.
fn in_real_time(mut frame: &[u8], layout: &Layout, timeline: &Timeline) -> Option<Bytes> {
    let mut translated = Vec::with_capacity(frame.len());
    while !frame.is_empty() {
        let ([0, length @ ..], rest) = frame.split_first_chunk::<PREFIX_BYTES>()? else { return None };
        let (message, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        let message = layout.rewrite(message, &|time| timeline.real_time(Timestamp(time)).0).ok()?;
        translated.put_u8(0);
        translated.put_u32(u32::try_from(message.len()).ok()?);
        translated.extend(message);
        frame = rest;
    }
    Some(translated.into())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use sandkeeper_proto::{rpc, v1};

    use super::*;

    #[test]
    fn what_agents_are_sent_keeps_its_cluster_times() {
        let paths = rpc::ALL.iter().map(|rpc| rpc.path);
        let paths: Vec<_> = paths.filter(|path| path.starts_with("/sandkeeper.v1.AgentService/")).collect();
        assert!(paths.contains(&"/sandkeeper.v1.AgentService/Connect"), "{paths:?}");
        assert!(paths.iter().all(|path| layout_of(path).is_none()), "{paths:?}");
    }

    #[test]
    fn nested_times_are_rewritten_and_all_else_stays() {
        let page = |time: i64| {
            let sandbox = v1::Sandbox { name: "web".into(), create_timestamp: time, ..Default::default() };
            let event = v1::Event { revision: 7, time, sandbox: Some(sandbox), ..Default::default() };
            v1::WatchEventsResponse { events: vec![event; 2], revision: 7, ..Default::default() }
        };
        let layout = layout_of("/sandkeeper.v1.EventService/WatchEvents").unwrap();
        let rewritten = layout.rewrite(&page(5).encode_to_vec(), &|time| time << 50).unwrap();
        assert_eq!(v1::WatchEventsResponse::decode(&rewritten[..]).unwrap(), page(5 << 50));
    }
}
