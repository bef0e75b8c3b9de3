//! Responses whose data is sent without a copy.

use futures::stream::BoxStream;
use sandkeeper_proto::bulk::{Bulk, take_response_tail};
use sandkeeper_transport::bulk::Bypass;
use tonic::{Response, Status};

type Responses<M> = BoxStream<'static, Result<M, Status>>;

pub(crate) fn response<M: Bulk + 'static>(messages: Responses<M>) -> Response<Responses<M>> {
    let bypass = Bypass::default();
    let mut response = Response::new(bypass.divert(messages, take_response_tail));
    response.extensions_mut().insert(bypass);
    response
}
