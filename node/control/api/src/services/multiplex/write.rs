//! Converts a multiplexed write to the request of a plain call, and that call's response to a result.

use axum::http::{HeaderName, HeaderValue, Method, Request, Response, Uri};
use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use prost::Message;
use sandkeeper_control_ingress::rpcs::{self, PREFIX_BYTES};
use sandkeeper_proto::multiplex::{MAX_METADATA_ENTRIES, MAX_WRITE_BYTES};
use sandkeeper_proto::v1;
use sandkeeper_transport::ConnectionInfo;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::services::convert::invalid;
use crate::services::oversized::too_large;
use crate::services::status::rejected;

/// The services of the API port, behind authorization, tracing and limits.
pub(in crate::services) type Services = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

pub(super) fn serve(
    services: Services,
    write: v1::MultiplexedWrite,
    connection: Option<ConnectionInfo>,
) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let mut request = match request(write) {
            Ok(request) => request,
            Err(status) => return status.into_http(),
        };
        if let Some(connection) = connection {
            request.extensions_mut().insert(connection);
        }
        let Ok(response) = services.oneshot(request).await;
        response
    })
}

fn request(write: v1::MultiplexedWrite) -> Result<Request<Body>, Status> {
    let rpc =
        rpcs::find(&write.method).ok_or_else(|| Status::unimplemented("this node has no such method"))?;
    if !rpc.may_be_multiplexed {
        return Err(rejected(invalid("method", "must be a unary RPC whose request has a request_id")));
    }
    if write.encoded_len() > MAX_WRITE_BYTES {
        return Err(too_large(MAX_WRITE_BYTES));
    }
    if write.metadata.len() > MAX_METADATA_ENTRIES {
        return Err(rejected(invalid(
            "metadata",
            format!("may have at most {MAX_METADATA_ENTRIES} entries"),
        )));
    }
    let mut body = Vec::with_capacity(PREFIX_BYTES + write.request.len());
    body.put_u8(0);
    body.put_u32(write.request.len() as u32);
    body.put_slice(&write.request);
    let mut request = Request::new(Body::new(Full::new(Bytes::from(body))));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(rpc.path);
    let invalid_metadata =
        || rejected(invalid("metadata", "must have only valid HTTP header names and values"));
    for (key, value) in write.metadata {
        let key = HeaderName::try_from(key).map_err(|_| invalid_metadata())?;
        let value = HeaderValue::try_from(value.into_bytes()).map_err(|_| invalid_metadata())?;
        request.headers_mut().append(key, value);
    }
    Ok(request)
}

/// This does not wait, because the body of a unary response is complete.
pub(super) async fn result(sequence: u64, response: Response<Body>) -> v1::MultiplexedResult {
    match message(response).await {
        Ok(response) => v1::MultiplexedResult { sequence, response, ..Default::default() },
        Err(status) => v1::MultiplexedResult {
            sequence,
            code: status.code().into(),
            response: Bytes::new(),
            message: status.message().to_owned(),
            details: Bytes::copy_from_slice(status.details()),
        },
    }
}

async fn message(response: Response<Body>) -> Result<Bytes, Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let body = response.into_body().collect().await?;
    if let Some(status) = body.trailers().and_then(Status::from_header_map)
        && status.code() != Code::Ok
    {
        return Err(status);
    }
    let body = body.to_bytes();
    Ok(body.slice(PREFIX_BYTES.min(body.len())..))
}
