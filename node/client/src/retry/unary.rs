//! Unary calls. They pass encoded messages to one retry loop, so that it is not compiled again for every RPC.

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use sandkeeper_proto::Verbatim;
use sandkeeper_proto::rpc::Unary;
use sandkeeper_proto::v1::Consistency;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{GrpcMethod, Request, Response, Status};

use super::attempts::Attempts;
use crate::client::{Client, Kind, LONGEST_TIMEOUT, Selection};
use crate::error::ClientError;
use crate::transport::connections::Served;
use crate::transport::metadata::Transport;
use crate::transport::multiplex::Write;
use crate::transport::stubs::MAX_RESPONSE_BYTES;

/// The address of the server that responded, and its response.
type Encoded<'a> = BoxFuture<'a, Result<(&'a str, Bytes), ClientError>>;

/// Where the first attempt of a call goes.
#[derive(Clone, Copy)]
enum Route<'a> {
    Plain,
    /// To the server that takes this client's writes, so that the client sees them.
    LocalRead,
    /// Through a session, if one is open.
    Write(&'a Write<'a>),
}

impl Client {
    /// Makes a call with the retries of `attempts.rs`.
    pub(crate) async fn unary<R: Unary>(&self, kind: Kind, request: &R) -> Result<R::Response, ClientError> {
        let is_local = request.read_options().is_some_and(|read| read.consistency() == Consistency::Local);
        let route = if is_local { Route::LocalRead } else { Route::Plain };
        decode(self.encoded(kind, R::PATH, request.encode_to_vec().into(), route).await?)
    }

    /// Like [`Self::unary`], for a request with an ID. Its first attempt may be multiplexed.
    pub(crate) async fn mutate<R: Unary>(&self, kind: Kind, request: &R) -> Result<R::Response, ClientError> {
        let write = self.multiplexer.as_ref().and_then(|multiplexer| multiplexer.begin(&self.metadata));
        let route = write.as_ref().map_or(Route::Plain, Route::Write);
        let response = self.encoded(kind, R::PATH, request.encode_to_vec().into(), route).await?;
        if let Some(write) = &write {
            write.open_sessions();
        }
        decode(response)
    }

    /// Makes a call that needs the sandbox's agent, with the retries of `agent_call.rs`.
    pub(crate) async fn unary_to_agent<R: Unary>(
        &self,
        kind: Kind,
        request: &R,
    ) -> Result<R::Response, ClientError> {
        decode(self.encoded_to_agent(kind, R::PATH, request.encode_to_vec().into()).await?)
    }

    fn encoded<'a>(
        &'a self,
        kind: Kind,
        path: &'static str,
        request: Bytes,
        route: Route<'a>,
    ) -> Encoded<'a> {
        Box::pin(async move {
            let mut attempts = Attempts::new(self);
            let budget = attempts.budget(kind.span).min(LONGEST_TIMEOUT);
            let prefers_leader = self.selection == Selection::Sticky;
            if prefers_leader
                && matches!(route, Route::LocalRead)
                && let Some(multiplexer) = &self.multiplexer
            {
                attempts.server = multiplexer.choose_server(attempts.server);
            }
            if let Route::Write(write) = route
                && let Some(Served { server, response: outcome }) =
                    write.attempt(attempts.server, prefers_leader, path, request.clone(), budget).await
            {
                attempts.server = server;
                match outcome {
                    // The preferred server stays, so that reads do not all move to the leader.
                    Ok(response) => return Ok((self.server(server).address.as_str(), response)),
                    Err(failure) => attempts.failed(failure, kind.retry).await?,
                }
            }
            // Boxed, because it is large and a multiplexed write does not need it.
            let send = |transport, request| send(transport, path, request);
            let Served { server, response } =
                Box::pin(self.keep_calling(attempts, kind, request, send)).await?;
            Ok((self.server(server).address.as_str(), response))
        })
    }

    fn encoded_to_agent(&self, kind: Kind, path: &'static str, request: Bytes) -> Encoded<'_> {
        Box::pin(self.call_agent(kind, move |attempt| {
            let sent = send(attempt.transport(), path, attempt.request(request.clone()));
            async move { Ok((attempt.server, sent.await?.into_inner())) }
        }))
    }
}

fn decode<M: Message + Default>((server, response): (&str, Bytes)) -> Result<M, ClientError> {
    // gRPC specifies INTERNAL for a message that cannot be parsed.
    M::decode(&response[..])
        .map_err(|error| ClientError::refused(server, &Status::internal(error.to_string())))
}

async fn send(
    transport: Transport,
    path: &'static str,
    mut request: Request<Bytes>,
) -> Result<Response<Bytes>, Status> {
    // Middleware may read this, as it can in the requests of the generated clients.
    if let Some((service, method)) = path.trim_start_matches('/').split_once('/') {
        request.extensions_mut().insert(GrpcMethod::new(service, method));
    }
    let mut grpc = tonic::client::Grpc::new(transport).max_decoding_message_size(MAX_RESPONSE_BYTES);
    grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    grpc.unary(request, PathAndQuery::from_static(path), Verbatim).await
}
