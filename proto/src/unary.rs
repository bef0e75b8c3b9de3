//! Serves unary RPCs on encoded messages, so that tonic's framing is compiled once and not for every RPC.

use std::marker::PhantomData;
use std::pin::Pin;

use prost::Message;
use prost::bytes::Bytes;
use tonic::codegen::{Body, BoxFuture, EnabledCompressionEncodings, StdError, http};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use crate::codec::{Protobuf, Verbatim};

/// Takes the place of [`Grpc`] in the generated servers (`build/servers.rs`). It encodes `W` and decodes `R`.
pub(crate) struct Handler<W, R>(Grpc<Verbatim>, PhantomData<fn(W) -> R>);

impl<W: Message + 'static, R: Message + Default> Handler<W, R> {
    pub(crate) fn new(_: Protobuf<W, R>) -> Self {
        Self(Grpc::new(Verbatim), PhantomData)
    }

    pub(crate) fn apply_compression_config(
        self,
        accept: EnabledCompressionEncodings,
        send: EnabledCompressionEncodings,
    ) -> Self {
        Self(self.0.apply_compression_config(accept, send), PhantomData)
    }

    pub(crate) fn apply_max_message_size_config(
        self,
        decoding: Option<usize>,
        encoding: Option<usize>,
    ) -> Self {
        Self(self.0.apply_max_message_size_config(decoding, encoding), PhantomData)
    }

    pub(crate) fn unary<S, B>(&mut self, mut method: S, request: http::Request<B>) -> Serving<'_>
    where
        S: UnaryService<R, Response = W, Future = BoxFuture<Response<W>, Status>> + Send + 'static,
        B: Body<Error: Into<StdError> + Send> + Send + 'static,
    {
        let call = move |request: Request<Bytes>| -> Responding {
            let called =
                R::decode(&request.get_ref()[..]).map(|message| method.call(request.map(|_| message)));
            Box::pin(async move {
                // gRPC specifies INTERNAL for a message that cannot be parsed.
                let response = called.map_err(|error| Status::internal(error.to_string()))?.await?;
                Ok(response.map(|message| message.encode_to_vec().into()))
            })
        };
        Box::pin(self.0.unary(Method(Box::new(call)), request))
    }
}

type Serving<'a> = Pin<Box<dyn Future<Output = http::Response<tonic::body::Body>> + Send + 'a>>;
type Responding = BoxFuture<Response<Bytes>, Status>;

/// A method whose message types are erased.
struct Method(Box<dyn FnMut(Request<Bytes>) -> Responding + Send>);

impl UnaryService<Bytes> for Method {
    type Response = Bytes;
    type Future = Responding;

    fn call(&mut self, request: Request<Bytes>) -> Responding {
        self.0(request)
    }
}
